// The detail panels for a partition or a node, and the dialogs that preview the cost of an action.
import { BEHIND, DOWN, count, number, sentence, time } from "./cluster.js";
import { $, call, h, setToken } from "./page.js";

/** Returns `word` as one argument of a shell command. */
const shellWord = word => /^[\w.:\/@%+,-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

const nodePath = id => `/v1/nodes/${encodeURIComponent(id)}`;
const close = () => h("button", { class: "plain soft", "data-close": true }, "Close");
/** Returns the top line of the details. */
export const title = text => h("div", { class: "bar" }, h("h2", {}, text), close());
const soft = text => h("p", { class: "soft" }, text);
const range = (least, most) => least === most ? number(least) : `${number(least)} to ${number(most)}`;

/** Explains a partition, given by its number or by a key. */
export async function partition(cluster, { partition: asked, key }, open) {
  const query = key == null ? `partition=${asked}` : `key=${encodeURIComponent(key)}`;
  const { partition: found, present, recorded, last_step: step } = await call("GET", `/v1/explain?${query}`);
  const holders = [cluster.primaries[found], ...cluster.replicas[found]].filter(at => at >= 0).map(at => cluster.nodes[at]);
  const reasons = node => present.placed.filter(it => it.node === node.id).flatMap(it => it.reasons.map(reason => reason.text));
  const state = node => ({ [DOWN]: "down", [BEHIND]: "behind" })[node.cells[found]];
  const role = node => cluster.nodes[cluster.primaries[found]] === node ? "primary" : "replica";
  return [title(key == null ? `Partition ${found}` : `“${key}” is in partition ${found}`),
    soft(`${cluster.complete[found]} of ${cluster.wanted} replicas are in sync.`),
    holders.map(node => h("div", { class: "holder" },
      h("button", { class: "plain", onclick: () => open({ node: node.id }) }, h("strong", {}, node.id), ` ${role(node)}`),
      state(node) && h("span", { class: "warn" }, ` ${state(node)}`), reasons(node).map(soft))),
    step && [h("h3", {}, `Last step at ${time(step.at)}`), soft(step.text)],
    recorded && [h("h3", {}, `Last moved at ${time(recorded.at)}`),
      recorded.placed.filter(it => it.outcome === "added").flatMap(it => it.reasons.map(reason => soft(reason.text)))]];
}

/** Shows a node, what stopping it would mean, and what an operator can do with it. */
export async function node(cluster, { node: id }, { leader, voters }, act) {
  const node = cluster.nodes.find(node => node.id === id);
  if (!node) throw new Error(`${id} is not in the cluster`);
  const isUp = node.status !== "down";
  // Without a leader, the may-stop request would block until there is one again.
  const mayStop = leader ? call("GET", `/v1/may-stop?nodes=${encodeURIComponent(id)}`) : { risks: [{ text: "the cluster has no leader" }] };
  const [{ present }, { risks }] = await Promise.all([call("GET", `/v1/explain?node=${encodeURIComponent(id)}`), isUp ? mayStop : { risks: [] }]);
  const share = present.reasons.find(it => it.reason === "share" && it.node === id);
  const role = id === leader ? "leader" : voters.includes(id) ? "voter" : voters.length ? "non-voter" : "member";
  const facts = { Status: `${node.status} since ${time(node.status_since)}`, Role: role, Primary: `of ${count(node.primaries, "partition")}`,
    Replicas: share ? `${number(node.copies)}, share ${range(share.floor, share.ceil)}` : number(node.copies),
    Zone: node.zone || "none", Weight: node.weight, Address: node.address };
  const button = (text, name) => h("button", { onclick: () => act(name, node) }, text);
  return [title(id), h("dl", {}, Object.entries(facts).flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, String(value))])),
    isUp && [h("h3", {}, risks.length ? "Do not stop it now" : "It may be stopped now"),
      risks.length ? risks.map(risk => h("p", { class: "warn" }, sentence(risk.text))) : soft("Every partition stays available, and the cluster keeps its quorum.")],
    h("div", { class: "buttons" }, node.drain === "no" ? button("Drain", "drain") : button("Cancel the drain", "undrain"),
      isUp && button("Prepare a restart", "restart")),
    h("h3", {}, "Why it has this share"), present.reasons.filter(it => !it.node || it.node === id).map(it => soft(it.text))];
}

/** Shows what a plan would copy, and the load of each node before and after. */
function cost(plan) {
  if (!plan.moves.length) return [soft("Nothing has to move."), plan.limits.map(limit => soft(limit.text))];
  const step = (before, after) => before === after ? number(before) : `${number(before)} → ${number(after)}`;
  const changed = plan.nodes.filter(it => it.replicas_before !== it.replicas_after || it.primaries_before !== it.primaries_after);
  return [h("p", {}, `${count(plan.copies, "replica is", "replicas are")} copied${plan.copies && plan.copies === plan.minimum ? ", the fewest possible" : ""}. `
      + `${count(plan.primary_changes.length, "partition gets", "partitions get")} a new primary.`),
    h("div", { class: "scroll" }, h("table", {}, h("tr", {}, ["Node", "Replicas", "Primary of"].map(name => h("th", {}, name))),
      changed.map(it => h("tr", {}, h("td", {}, it.node), h("td", {}, step(it.replicas_before, it.replicas_after)),
        h("td", {}, step(it.primaries_before, it.primaries_after)))))),
    plan.limits.map(({ limit, text }) => limit === "under_replicated"
      ? h("p", { class: "warn" }, `This leaves fewer replicas than the replication factor. ${text}`) : soft(text))];
}

// Each action returns its cost, the text of its button, the request that applies it, and the equivalent CLI command.
const ACTIONS = {
  async rebalance() {
    const [plan, { paused }] = await Promise.all([call("POST", "/v1/rebalance?dry_run=true"), call("GET", "/v1/pauses")]);
    if (!plan.moves.length && paused.some(it => it.work === "balance")) return ACTIONS.resume({ work: "balance" });
    const go = plan.moves.length > 0 && (plan.copies ? `Copy ${count(plan.copies, "replica")}` : "Change the primaries");
    return { title: go ? "Rebalance the cluster" : "The cluster is balanced", body: cost(plan), go, command: `apply ${plan.id}`, run: () => call("POST", `/v1/rebalance?apply=${plan.id}`) };
  },
  async drain({ id }) {
    const plan = await call("POST", `${nodePath(id)}/drain?dry_run=true`);
    return { title: `Drain ${id}`, body: [cost(plan), soft("The node stays in the cluster without data until the drain is cancelled.")],
      go: `Drain ${id}`, command: `drain ${shellWord(id)}`, run: () => call("POST", `${nodePath(id)}/drain`) };
  },
  async undrain({ id }) {
    const plan = await call("DELETE", `${nodePath(id)}/drain?dry_run=true`);
    return { title: `Let ${id} accept data again`, body: cost(plan), go: "Cancel the drain",
      command: `drain ${shellWord(id)} --cancel`, run: () => call("DELETE", `${nodePath(id)}/drain`) };
  },
  async restart({ id }) {
    const path = `${nodePath(id)}/restart-intent?ttl_ms=600000`;
    const [{ risks }, plan] = await Promise.all([call("GET", `/v1/may-stop?nodes=${encodeURIComponent(id)}`), call("POST", `${path}&dry_run=true`)]);
    return { title: `Prepare ${id} for a restart`, go: "Prepare the restart", command: `handover ${shellWord(id)} --restart 10m`,
      run: () => call("POST", path),
      body: [cost(plan), h("p", {}, `For 10 minutes, the replicas of ${id} are not replaced while it is down.`),
        risks.map(risk => h("p", { class: "warn" }, sentence(risk.text)))] };
  },
  async pause({ work, effect }) {
    return { title: `Pause ${work}`, body: [h("p", {}, effect), soft("Moves that have begun continue. Other nodes still take over when a primary fails.")],
      go: `Pause ${work}`, command: `pause ${work}`, run: () => call("PUT", `/v1/pauses/${work}`, { body: { reason: "paused in the dashboard" } }) };
  },
  async resume({ work }) {
    return { title: `Resume ${work}`, body: cost(await call("DELETE", `/v1/pauses/${work}?dry_run=true`)), go: `Resume ${work}`, command: `resume ${work}`,
      run: () => call("DELETE", `/v1/pauses/${work}`) };
  },
};

const dialog = (...content) => {
  $("ask").replaceChildren(...content.flat(3).filter(Boolean));
  if (!$("ask").open) $("ask").showModal();
};
const heading = text => h("h2", { id: "ask-title" }, text);
const cancel = text => h("button", { onclick: () => $("ask").close() }, text);

let turn = 0;

/** Shows the cost of an action, and applies it when its button is pressed. */
export async function act(name, subject, done) {
  // A late response must not replace a newer dialog.
  const mine = ++turn;
  const isOver = () => mine !== turn || !$("ask").open;
  const failed = error => dialog(heading("The cluster has changed nothing"), h("p", {}, sentence(error.message)), h("div", { class: "buttons" },
    error.code === "stale_epoch" && h("button", { class: "go", onclick: () => act(name, subject, done) }, "Show the new preview"), cancel("Close")));
  const unknown = error => dialog(heading("The outcome is unknown"), h("p", {}, sentence(error.message)),
    soft("Check the cluster's state before you retry."), h("div", { class: "buttons" }, cancel("Close")));
  const fail = error => isOver() ? undefined : error.status && error.code !== "outcome_unknown" ? failed(error) : unknown(error);
  dialog(heading("Computing the preview"));
  let action;
  try { action = await ACTIONS[name](subject); } catch (error) { return isOver() ? undefined : failed(error); }
  if (isOver()) return;
  const apply = h("button", { class: "go", onclick: () => {
    apply.disabled = true;
    action.run().then(() => { if (!isOver()) $("ask").close(); done(); }, fail);
  } }, action.go || "");
  dialog(heading(action.title), action.body, h("div", { class: "buttons" }, action.go && apply, cancel(action.go ? "Cancel" : "Close")),
    action.go && h("p", { class: "terminal" }, "In a terminal: ", h("code", {}, `clusterkit ${action.command}`)));
}

let asked = null;

/** Asks for a token. Resolves when the operator has entered one. */
export function askToken(error) {
  asked ??= new Promise(resolve => {
    turn++;
    const field = h("input", { id: "token", type: "password", autocomplete: "off", "aria-label": "Token" });
    const enter = event => { event.preventDefault(); setToken(field.value); $("ask").close(); };
    $("ask").addEventListener("close", () => { asked = null; resolve(); }, { once: true });
    dialog(heading("This cluster is secured"), error.token && h("p", { class: "warn" }, sentence(error.message)),
      h("p", {}, "Enter a token with the grant “read” or “operate”. The file “operator” in the data directory of this node has one."),
      h("form", { class: "buttons", onsubmit: enter }, field, h("button", { class: "go" }, "Open")));
    field.focus();
  });
  return asked;
}
