// The load: rate, latency and errors over time, each node with its primaries, a heat map, and the balancer's steps.
import { byName, count, number, sentence, time } from "./cluster.js";
import { $, call, h, show } from "./page.js";

const NODES = 12; // With more, only the busiest are shown.
const CELLS = 256; // With more partitions, a cell of the heat map stands for several.
const SEGMENTS = 24; // The other primaries of a node are one segment.
const LISTED = 5;

let mayReadKeys = true;

/** Returns the load, with the names of keys if this page may read them. */
export async function fetchLoad() {
  const get = path => call("GET", path, { limit: 8_000 });
  if (!mayReadKeys) return get("/v1/load");
  return get("/v1/load/keys").catch(error => {
    if (error.status !== 403 && !(error.status === 401 && !error.token)) throw error;
    return get("/v1/load").then(load => { mayReadKeys = false; return load; });
  });
}

function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat());
  return element;
}

const rate = value => value > 0 && value < 10 ? value.toFixed(1) : number(Math.round(value));
const latency = ms => ms == null ? "–" : ms >= 1000 ? `${(ms / 1000).toFixed(1)} s` : `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;
const times = value => `${value.toFixed(2)}×`;
const percent = share => `${(share * 100).toFixed(1)} %`;

/** Returns 0 to 4: how far `share` is above that of an average partition. */
const heat = (share, size) => [0.01, 1.5, 3, 6].filter(limit => share * size >= limit).length;

function chart(title, value, note, points, { tone = "", floor = 0 } = {}) {
  const top = Math.max(floor, ...points) * 1.1 || 1;
  const x = at => 59 - (points.length - 1 - at);
  const line = points.map((point, at) => `${x(at)},${(30 - 29 * point / top).toFixed(2)}`);
  return h("figure", { class: tone }, h("figcaption", {}, title), h("strong", {}, value), h("small", {}, note),
    svg("svg", { viewBox: "0 0 59 30", preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("polygon", { points: [`${x(0)},30`, ...line, "59,30"].join(" ") }), svg("polyline", { points: line.join(" ") })));
}

function charts({ history, imbalance, bound, interval_ms, nodes }) {
  const series = name => history.map(it => it.traffic[name] ?? 0);
  const now = history.at(-1).traffic;
  const seconds = 60 * interval_ms / 1000;
  const span = `last ${seconds < 120 ? `${Math.round(seconds)} s` : `${Math.round(seconds / 60)} min`}`;
  return [
    chart("Requests per second", rate(now.requests_per_s), now.units_per_s ? `${rate(now.units_per_s)} units` : span, series("requests_per_s")),
    chart("Latency, 99th percentile", latency(now.p99_ms), `median ${latency(now.p50_ms)}`, series("p99_ms")),
    chart("Errors per second", rate(now.errors_per_s), now.errors_per_s ? percent(now.errors_per_s / (now.requests_per_s || now.errors_per_s)) : "",
      series("errors_per_s"), { tone: now.errors_per_s ? "bad" : "" }),
    chart("Busiest node, times its share", times(imbalance), `at best ${times(bound)}`, history.map(it => it.imbalance),
      { tone: nodes.some(node => node.cause) ? "warn" : "", floor: 1.5 })];
}

/** Draws the load of `node` as a bar of its primaries, the hottest first. The line is its share. */
function bar(node, partitions, most) {
  const [dark, light] = node.cause ? [4, 3] : [2, 1];
  const own = partitions.filter(it => it.primary === node.node && it.share > 0);
  const all = own.reduce((sum, it) => sum + it.share, 0);
  const end = 100 * node.load / most;
  let x = 0;
  const segments = own.slice(0, SEGMENTS).map(({ partition, share }) => {
    const width = end * share / all;
    x += width;
    return svg("rect", { x: `${(x - width).toFixed(2)}%`, width: `${width.toFixed(2)}%`, y: 3, height: 16, "data-heat": dark, "data-partition": partition },
      svg("title", {}, `Partition ${partition}: ${percent(share)} of the load`));
  });
  const mark = `${(100 / most).toFixed(2)}%`;
  return svg("svg", { class: "share", "aria-hidden": "true" }, svg("rect", { width: `${end.toFixed(2)}%`, y: 3, height: 16, "data-heat": light }), segments,
    svg("line", { x1: mark, x2: mark, y1: 0, y2: 22 }));
}

function nodeTable({ nodes, partitions }) {
  const busiest = [...nodes].sort((a, b) => b.load - a.load).slice(0, NODES);
  const most = Math.max(1.25, busiest[0].load);
  if (nodes.length <= NODES) busiest.sort((a, b) => byName(a.node, b.node));
  const heads = ["Node", "Load by partition; the line is its share", "Load", "Primaries", "Requests/s", "p99"];
  return [h("table", {}, h("tr", {}, heads.map(it => h("th", {}, it))), busiest.map(node => h("tr", { "data-load": node.node, class: node.cause ? "warn" : "" },
    h("td", {}, h("button", { class: "plain", "data-node": node.node }, node.node), node.nearly_full && h("small", { class: "warn" }, " nearly full")),
    h("td", {}, bar(node, partitions, most)), h("td", {}, times(node.load)), h("td", {}, number(node.primaries)),
    h("td", {}, node.traffic ? rate(node.traffic.requests_per_s) : "–"), h("td", {}, latency(node.traffic?.p99_ms))))),
  nodes.length > NODES && h("small", {}, `The ${NODES} busiest of ${count(nodes.length, "node")}.`)];
}

function heatMap({ partitions }, size) {
  const cells = Math.min(size, CELLS), columns = Math.min(cells, 64);
  const hottest = new Map();
  // The hottest partition comes last, and so stands for its cell.
  for (const it of [...partitions].reverse()) hottest.set(Math.floor(it.partition * cells / size), it);
  const cell = at => {
    const { partition = Math.ceil(at * size / cells), share = 0, primary } = hottest.get(at) ?? {};
    return svg("rect", { x: at % columns, y: Math.floor(at / columns), width: .88, height: .88, "data-heat": heat(share, size), "data-partition": partition },
      svg("title", {}, `Partition ${partition}${primary ? ` on ${primary}` : ""}: ${percent(share)} of the load`));
  };
  return [h("h3", {}, "Partitions by number ", h("small", {}, "amber: from 3 times the average")),
    svg("svg", { id: "heat", viewBox: `0 0 64 ${Math.ceil(cells / columns)}`, role: "img", "aria-label": "Heat map of the partitions" }, [...Array(cells).keys()].map(cell))];
}

function hottest({ partitions, keys }) {
  const rows = partitions.filter(it => it.share > 0).slice(0, LISTED).map(({ partition, primary, share }) => {
    const key = keys.find(it => it.partition === partition);
    const note = key && (key.name == null ? `one key has ${percent(key.share)}` : `“${key.name}”`);
    return h("tr", {}, h("td", {}, h("button", { class: "plain", "data-partition": partition }, `${partition} `, h("small", {}, note))), h("td", {}, primary ?? "none"), h("td", {}, percent(share)));
  });
  return h("table", {}, h("tr", {}, ["Hottest partitions", "Primary", "Share"].map(it => h("th", {}, it))), rows);
}

function steps({ steps }) {
  const item = ({ at, partition, from, to, copies, text }) => h("li", { title: text }, h("time", { datetime: at }, time(at)),
    h("button", { class: "plain", "data-partition": partition }, `${copies ? "Replica" : "Primary"} of ${partition}: ${from} → ${to}`));
  return [h("h3", {}, "Steps of the balancer"), h("ol", {}, steps.length ? steps.slice(0, LISTED).map(item) : h("li", { class: "soft" }, "None yet."))];
}

/** Shows `load`, which may be the error of its request. Without traffic it is one line. */
export function paintLoad(load, cluster) {
  const isKnown = !(load instanceof Error);
  const hasTraffic = isKnown && load.history.some(it => it.imbalance || it.traffic.requests_per_s || it.traffic.units_per_s);
  const text = isKnown ? load.text : `the load is not known: ${load.message}`;
  show($("load-text"), load.nodes?.some(node => text.startsWith(node.node)) ? `${text}.` : sentence(text));
  $("load-text").className = isKnown && load.nodes.some(node => node.cause) ? "warn" : "soft";
  show($("balancing"), isKnown ? `Balancing: ${load.balancing.mode}, by ${load.balancing.measure}` : "");
  $("traffic").hidden = !hasTraffic;
  if (!hasTraffic) return;
  const version = [load.history.at(-1).at, load.nodes.map(it => [it.load, it.cause]), load.steps[0]];
  show($("charts"), version, () => charts(load));
  show($("node-loads"), version, () => [nodeTable(load), heatMap(load, cluster.size)]);
  show($("hottest"), version, () => [hottest(load), steps(load)]);
}
