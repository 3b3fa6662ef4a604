// Elements of the page, and requests to the node that serves it.

export const $ = id => document.getElementById(id);

/** Creates an element. Strings become text, never markup. */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value != null && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(3).filter(child => child != null && child !== false));
  return element;
}

/** Replaces the content only if `content` differs from what the element shows: selections stay. */
export function show(element, content, children) {
  const shown = JSON.stringify(content);
  if (element.shown === shown) return;
  element.shown = shown;
  replace(element, children ? children() : [content]);
}

/** Replaces what has changed. The rest stays, so that no click on it is lost; the focus stays where it was. */
export function replace(element, children) {
  const buttons = () => [...element.querySelectorAll("button, canvas[tabindex]")];
  const focused = buttons().indexOf(document.activeElement);
  const present = [...element.childNodes];
  const wanted = children.flat(3).filter(Boolean).map(child => child instanceof Node ? child : document.createTextNode(child));
  wanted.forEach((child, at) => {
    if (!present[at]) element.append(child);
    else if (!present[at].isEqualNode(child)) present[at].replaceWith(child);
  });
  for (const child of present.slice(wanted.length)) child.remove();
  if (focused >= 0 && !element.contains(document.activeElement)) buttons()[focused]?.focus({ preventScroll: true });
}

export class Refused extends Error {
  constructor(status, { code = "", message = `The node responded with status ${status}.` }) {
    super(message);
    Object.assign(this, { status, code });
  }
}

// Kept only in memory: a reload forgets it.
let token = "";
export const setToken = text => (token = text.trim());

/** Returns whether the node refused this error's request because of the token that the page has now. */
export const needsToken = error => (error.status === 401 || error.status === 403) && error.token === token;

/** Sends a request. Returns the document, or null if nothing has changed (304). */
export async function call(method, path, { body, headers = {}, limit = 40_000 } = {}) {
  const used = token;
  if (used) headers.authorization = `Bearer ${used}`;
  const signal = AbortSignal.timeout(limit);
  const text = body && JSON.stringify(body);
  // Relative to the page, which a reverse proxy may serve under a prefix.
  const response = await fetch(`..${path}`, { method, body: text, signal, headers: { accept: "application/json", ...headers } });
  if (response.status === 304) return null;
  const document = await response.json().catch(() => ({}));
  if (!response.ok) throw Object.assign(new Refused(response.status, document), { token: used });
  return document;
}
