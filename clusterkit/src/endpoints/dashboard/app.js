import { byName, columns, count, duration, number, ofZone, read, sentence, some, story, time, underway } from "./cluster.js";
import { fetchLoad, paintLoad } from "./load.js";
import { drawNode, drawSum, readColours } from "./map.js";
import { $, call, h, needsToken, replace, show } from "./page.js";
import * as panels from "./panels.js";

const FEW_NODES = 16; // With more, a zone is one row, which opens on click.
const EVENTS = 200;
const STALE_AFTER_MS = 3000; // A shorter gap is the restart of a proxy, or one lost request.
const MARKS = { healthy: "M4 12.5l5.5 5.5L20 6.5", moving: "M4 8h15l-4-4M20 16H5l4 4", degraded: "M12 3L2 21h20zM12 10v5M12 18v.2",
  unavailable: "M8 2h8l6 6v8l-6 6H8l-6-6V8zM8.5 8.5l7 7M15.5 8.5l-7 7", unknown: "M7.5 8a4.5 4.5 0 1 1 6.5 4c-1.3.7-2 1.5-2 3.5M12 20v.2" };
const WORK = {
  repair: ["Replace the replicas of dead nodes", "The replicas of nodes that stay down are not replaced."],
  drain: ["Move data off draining nodes", "Drains are recorded, but the nodes keep their replicas."],
  balance: ["Rebalance after changes", "New nodes stay empty, and changed weights and zones move nothing."],
};

let cluster, order, status, load, operations = [], paused = [], events = [];
let seen = 0, isLive = false, pointed = null, selected = null, painting = false;
const open = new Set();

// Polling.

const pause = ms => new Promise(resolve => setTimeout(resolve, ms));

/** Polls the node forever. Prompts for a token when the node requires one. */
async function keepLooking() {
  for (;;) {
    try {
      await look();
      isLive = true;
      seen = Date.now();
    } catch (error) {
      isLive = false;
      if (error.status === 403 && location.protocol === "http:") return location.replace(`https://${location.host}${location.pathname}${location.search}`);
      if (needsToken(error)) {
        seen &&= Math.min(seen, Date.now() - STALE_AFTER_MS);
        paint();
        await panels.askToken(error);
      }
      show($("link"), `${error.status ? error.message : "This node is unreachable"}${seen ? `; as of ${time(seen)}` : ""}`);
    }
    paint();
    await pause(1000);
  }
}

/** Adds the wanted replica count from the status. Returns a new object on a change, which triggers a redraw. */
function complete(cluster) {
  const wanted = status?.partitions.wanted || cluster.replication_factor;
  return cluster.wanted === wanted ? cluster : { ...cluster, wanted };
}

// No long polls or streams: all tabs of a browser share six connections to a node, which those would use up.
async function fetchTopology(epoch) {
  // Another cluster at the same address, after an outage, may have the same epoch.
  if (cluster?.epoch === epoch && isLive) return;
  const newer = await call("GET", "/v1/topology", { limit: 5_000 });
  const isOther = cluster && cluster.cluster !== newer.cluster;
  const wasEmpty = !cluster || cluster.primaries.every(primary => primary < 0);
  cluster = complete(read(newer));
  if (isOther || wasEmpty) order = columns(cluster);
  if (isOther) {
    events = [];
    inspect(null);
  }
}

async function look() {
  const last = events.at(-1);
  const get = path => call("GET", path, { limit: 5_000 });
  const [newStatus, work, happened] = await Promise.all([get("/v1/status"), get("/v1/operations?limit=1000"),
    get(last ? `/v1/events?after=${last.seq}` : `/v1/events?last=${EVENTS}`).catch(error => {
      if (error.code !== "cursor_expired") throw error;
      events = [];
      return { events: [] };
    })]);
  const known = events;
  await fetchTopology(newStatus.epoch);
  // The events that were asked for continued those of another cluster.
  if (events !== known) happened.events = [];
  status = newStatus;
  cluster = complete(cluster);
  ({ operations, paused } = work);
  const newest = events.at(-1)?.seq ?? 0;
  events = [...events, ...happened.events.filter(event => event.seq > newest)].slice(-EVENTS);
  if (selected && selected.epoch !== cluster?.epoch) inspect(selected);
}

/** Follows the load. Only the leader has it, so a failure here says nothing about this node. */
async function keepLoad() {
  for (;;) {
    if (status) load = await fetchLoad().catch(error => error);
    paint();
    await pause(status ? Math.min(5000, Math.max(1000, (load?.interval_ms ?? 0) / 3)) : 100);
  }
}

// Rendering.

function paint() {
  if (!cluster || !status) return;
  // A hidden tab gets no animation frames, but shows its title and icon.
  paintVerdict();
  if (painting) return;
  painting = true;
  requestAnimationFrame(() => { painting = false; paintAll(); });
}

function paintAll() {
  show($("name"), cluster.name);
  if (isLive) show($("link"), "Live");
  $("link").className = isLive ? "" : "warn";
  if (load) paintLoad(load, cluster);
  paintRows();
  paintWork();
  show($("events"), events.at(-1)?.seq ?? 0, () => story(events).slice(0, 60).map(({ at, tone, text }) =>
    h("li", {}, h("time", { datetime: at }, time(at)), h("span", { class: tone }, text))));
}

/** Returns what to show in place of a status that is no longer current. */
const unknown = () => ({ state: "unknown", text: "the state of the cluster is unknown", since: new Date(seen).toISOString(),
  next: "this page gets no response from its node: open the dashboard of another one. The rest of the page shows the last known state" });

function paintVerdict() {
  const isStale = !isLive && Date.now() - seen >= STALE_AFTER_MS;
  const { state, since, text, next, findings = [], quorum, may_fail: spare, leader, control_plane: control } = isStale ? unknown() : status;
  document.body.toggleAttribute("data-stale", isStale);
  const mark = MARKS[state] ?? MARKS.degraded;
  // The id of a node keeps its spelling.
  const title = cluster.nodes.some(node => text.startsWith(node.id)) ? text : sentence(text).slice(0, -1);
  document.title = `${title} · ${cluster.name}`;
  $("verdict").dataset.state = state;
  show($("news"), state, () => [title]);
  show($("headline"), title);
  const began = since && `Since ${time(since)}, ${duration(Date.now() - Date.parse(since))}.`;
  show($("story"), [began, state === "degraded" && !text.includes("min_in_sync") && "Every partition is still available.",
    sentence(next)].filter(Boolean).join(" "));
  const blockers = findings.slice(state === "healthy" ? 0 : 1).filter(({ severity, part_of }) => !part_of && severity !== "info" && severity !== "moving");
  const lines = blockers.map(({ code, cause, advice }) => [code, advice ? `${cause}; ${advice}` : cause]);
  show($("findings"), lines, () => lines.map(([code, line]) => h("li", {}, h("code", {}, code), " ", line)));
  if ($("mark").dataset.state !== state) {
    $("mark").dataset.state = state;
    $("mark").firstElementChild.setAttribute("d", mark);
    const stroke = getComputedStyle($("mark")).stroke;
    const icon = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 24 24" fill="none" stroke="${stroke}" stroke-width="3"><path d="${mark}"/></svg>`;
    $("icon").href = `data:image/svg+xml,${encodeURIComponent(icon)}`;
  }
  const up = cluster.nodes.filter(node => node.status !== "down").length;
  const zones = new Set(cluster.nodes.map(node => node.zone ?? "")).size;
  const facts = isStale ? [] : [["Nodes", `${quorum.ok ? `${up} of ${cluster.nodes.length} up` : `${cluster.nodes.length}, last known`}${zones > 1 ? `, ${zones} zones` : ""}`], ["Leader", leader ?? "none"],
    control.name === "raft" ? ["Voters", some(quorum.voters)] : ["Control plane", control.name], ...quorum.standbys?.length ? [["Standbys", some(quorum.standbys)]] : [], ["May still fail", spare.nodes ? `any ${count(spare.nodes, "node")}, limited by ${spare.limited_by}` : `no node, limited by ${spare.limited_by}`]];
  show($("facts"), facts, () => facts.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));
}

/** Returns the rows of the map: zones, and their nodes where they are shown. */
function rowsOf() {
  const zones = new Map();
  for (const node of [...cluster.nodes].sort((a, b) => byName(a.id, b.id))) {
    const zone = node.zone ?? "";
    zones.set(zone, [...(zones.get(zone) ?? []), node]);
  }
  const isLarge = cluster.nodes.length > FEW_NODES;
  return [...zones].sort(([a], [b]) => byName(a, b)).flatMap(([zone, nodes]) => {
    const isShut = isLarge && !open.has(zone);
    const shown = nodes.filter(node => !isShut || node.status !== "active" || node.drain !== "no");
    const head = zones.size > 1 || isLarge ? [{ zone, nodes, isShut, isLarge }] : [];
    return [...head, ...shown.map(node => ({ node }))];
  });
}

function paintRows() {
  const rows = rowsOf();
  const most = Math.max(1, ...cluster.nodes.map(node => node.copies));
  const label = node => node.status === "down" ? "down" : node.drain !== "no" ? node.copies ? "draining" : "drained" : node.id === status.leader ? "leader"
    : status.quorum.voters.includes(node.id) ? "voter" : "";
  const shape = rows.map(row => row.node ? [row.node.id, label(row.node)] : [row.zone, row.isShut, row.nodes.length]);
  show($("rows"), shape, () => [
    h("div", { class: "row" }, h("span", {}, "In-sync replicas"), h("canvas", { id: "sum", tabindex: 0, role: "slider", "aria-label": "Partition",
      "aria-valuemin": 0, "aria-valuemax": cluster.size - 1, "aria-valuenow": 0 }), h("span", { class: "soft" }, "replicas")),
    ...rows.map(row => row.node ? nodeRow(row.node, label(row.node)) : zoneRow(row))]);
  drawSum($("sum"), order, cluster);
  for (const row of rows) {
    const element = $("rows").querySelector(`[data-row="${CSS.escape(row.node ? `node ${row.node.id}` : `zone ${row.zone}`)}"]`);
    const canvas = element.querySelector("canvas");
    if (row.node) {
      drawNode(canvas, order, row.node.cells);
      show(element.querySelector(".number"), number(row.node.copies));
      Object.assign(element.querySelector("meter"), { max: most, value: row.node.copies });
      element.toggleAttribute("data-selected", selected?.node === row.node.id);
    } else if (canvas) {
      drawNode(canvas, order, ofZone(cluster, row.zone, row.nodes));
      show(element.querySelector(".number"), number(row.nodes.reduce((sum, node) => sum + node.copies, 0)));
    }
  }
  paintPointed();
}

const nodeRow = (node, label) => h("div", { class: "row", "data-row": `node ${node.id}` },
  h("button", { class: "plain", onclick: () => inspect({ node: node.id }) }, h("span", { class: "id" }, node.id), h("small", { class: label === "down" ? "warn" : "soft" }, label)),
  h("canvas", {}), h("span", { class: "load" }, h("span", { class: "number" }), h("meter", { min: 0 })));

function zoneRow({ zone, nodes, isShut, isLarge }) {
  const name = zone ? `Zone ${zone}` : "No zone";
  if (!isLarge) return h("div", { class: "row zone", "data-row": `zone ${zone}` }, name);
  const toggle = () => { if (!open.delete(zone)) open.add(zone); paint(); };
  return h("div", { class: `row ${isShut ? "" : "zone"}`, "data-row": `zone ${zone}` },
    h("button", { class: "plain", "aria-expanded": String(!isShut), onclick: toggle }, h("span", { class: "id" }, name), h("small", { class: "soft" }, count(nodes.length, "node"))),
    isShut && [h("canvas", {}), h("span", { class: "number" })]);
}

/** Shows the replicas of the partition under the pointer. */
function paintPointed() {
  const column = pointed ?? selected?.column;
  if (column == null) {
    show($("pointed"), `${count(cluster.size, "partition")} from left to right, sorted by their nodes when this page was opened. Click one to see why it is placed there.`);
    return;
  }
  const partition = order[column];
  const name = at => `${cluster.nodes[at].id}${cluster.nodes[at].status === "down" ? " (down)" : ""}`;
  const primary = cluster.primaries[partition];
  const copies = cluster.replicas[partition].map(name).join(", ");
  show($("pointed"), `Partition ${partition}: primary ${primary < 0 ? "none" : name(primary)}${copies && `, replicas ${copies}`}`);
  $("sum").setAttribute("aria-valuenow", partition);
  $("sum").setAttribute("aria-valuetext", $("pointed").textContent);
}

function paintWork() {
  const lines = underway(operations);
  show($("operations"), lines, () => lines.length ? lines.slice(0, 12).map(({ title, done, total, text, late }) => h("li", {}, h("span", { class: late ? "warn" : "" }, title),
    total > 1 && h("progress", { max: total, value: done }), text && h("small", {}, text))) : [h("li", { class: "soft" }, "No operation is running.")]);
  show($("pauses"), paused, () => Object.entries(WORK).map(([work, [what, effect]]) => {
    const held = paused.find(it => it.work === work);
    const name = held ? "resume" : "pause", text = held ? "Resume" : "Pause";
    return h("div", { class: "switch" }, h("strong", {}, sentence(work).slice(0, -1)),
      held ? h("span", { class: "warn" }, `Paused since ${time(held.since)}${held.reason ? `: ${held.reason}` : ""}`) : h("span", { class: "soft" }, what),
      h("button", { "aria-label": `${text} ${work}`, onclick: () => act(name, { work, effect }) }, text));
  }));
}

// Operator input.

const refresh = () => look().then(paint, () => {});
const current = subject => cluster.nodes.find(node => node.id === subject.id) ?? subject;
const act = (name, subject) => panels.act(name, current(subject), () => { refresh(); if (selected) inspect(selected); });

/** Opens the details of a node, a partition or a key; closes them without one. */
async function inspect(what) {
  const isNew = selected !== what;
  selected = what;
  if (what) what.epoch = cluster.epoch;
  if (what?.partition != null) what.column = order.indexOf(what.partition);
  $("details").hidden = !what;
  $("history").hidden = Boolean(what);
  paint();
  if (!what) return;
  const asked = what.node ? panels.node(cluster, what, { leader: status.leader, voters: status.quorum.voters }, act) : panels.partition(cluster, what, inspect);
  const content = await asked.catch(error => [panels.title("Request failed"), h("p", {}, sentence(error.message))]);
  if (selected !== what) return;
  replace($("details"), content);
  $("details").querySelector("[data-close]").onclick = () => inspect(null);
  if (isNew) $("details").focus({ preventScroll: $("traffic").hidden });
}

const columnAt = event => Math.min(cluster.size - 1, Math.max(0, Math.floor(event.offsetX / event.target.clientWidth * cluster.size)));
const point = column => { pointed = column; paintPointed(); };
$("rows").addEventListener("pointermove", event => event.target.tagName === "CANVAS" && point(columnAt(event)));
$("rows").addEventListener("pointerleave", () => cluster && point(null));
$("rows").addEventListener("click", event => event.target.tagName === "CANVAS" && inspect({ partition: order[columnAt(event)] }));
$("load").addEventListener("click", event => {
  const { node, partition } = event.target.closest("[data-node], [data-partition]")?.dataset ?? {};
  if (node || partition) inspect(node ? { node } : { partition: Number(partition) });
});
$("rebalance").addEventListener("click", () => act("rebalance", {}));
$("find").addEventListener("submit", event => {
  event.preventDefault();
  const text = $("query").value.trim();
  if (!text || !cluster) return;
  const isPartition = /^\d+$/.test(text) && Number(text) < cluster.size;
  inspect(cluster.nodes.some(node => node.id === text) ? { node: text } : isPartition ? { partition: Number(text) } : { key: text });
});
addEventListener("keydown", event => {
  const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
  if (event.target.id === "sum" && step) {
    event.preventDefault();
    point(Math.min(cluster.size - 1, Math.max(0, (pointed ?? -1) + step)));
  }
  if (event.target.id === "sum" && event.key === "Enter" && pointed != null) inspect({ partition: order[pointed] });
  if (event.key === "/" && event.target.tagName !== "INPUT") {
    event.preventDefault();
    $("query").focus();
  }
  if (event.key === "Escape" && !$("ask").open && selected) inspect(null);
});
addEventListener("resize", paint);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => { readColours(); paint(); });

// `/ui/?look` is for wall displays: it has no buttons that change the cluster.
if (new URLSearchParams(location.search).has("look")) document.documentElement.dataset.only = "look";
readColours();
keepLooking();
keepLoad();
