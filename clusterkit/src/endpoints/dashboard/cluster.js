// Turns the documents of a node into what the page shows. Touches neither the page nor the network.
// The cluster status is not computed here: it comes from `/v1/status`.

export const byName = new Intl.Collator("en", { numeric: true }).compare;
export const number = value => value.toLocaleString("en");
export const count = (value, one, more = `${one}s`) => `${number(value)} ${value === 1 ? one : more}`;
export const some = names => names.length > 3 ? `${names.slice(0, 2).join(", ")} and ${names.length - 2} more` : names.join(", ");
export const sentence = text => text && `${text[0].toUpperCase()}${text.slice(1)}${/[.!?]$/.test(text) ? "" : "."}`;

export function time(at) {
  const date = new Date(at);
  return Date.now() - date < 20 * 3600_000 ? date.toLocaleTimeString("en-GB")
    : date.toLocaleDateString("en-GB", { day: "numeric", month: "short" });
}

export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

/** The state of a partition on one node. */
export const NONE = 0, COPY = 1, PRIMARY = 2, BEHIND = 3, DOWN = 4, COPYING = 5;

/** Reads a topology: for each node one cell per partition. */
export function read(topology) {
  const size = topology.primaries.length;
  const complete = new Uint8Array(size);
  const nodes = topology.nodes.map(node => ({ ...node, cells: new Uint8Array(size), copies: 0, primaries: 0 }));
  for (let partition = 0; partition < size; partition++) {
    const primary = topology.primaries[partition];
    const behind = topology.behind?.[partition] ?? [];
    for (const at of [primary, ...topology.replicas[partition]]) {
      if (at < 0) continue;
      const node = nodes[at];
      const cell = node.status === "down" ? DOWN : behind.includes(at) ? BEHIND : at === primary ? PRIMARY : COPY;
      node.cells[partition] = cell;
      node.copies++;
      node.primaries += at === primary;
      complete[partition] += cell === COPY || cell === PRIMARY;
    }
    for (const at of topology.joining?.[partition] ?? []) nodes[at].cells[partition] ||= COPYING;
  }
  return { ...topology, size, nodes, complete };
}

const zones = new WeakMap();

/** Merges the cells of a zone's nodes; a primary takes precedence. Computed once for each topology. */
export function ofZone(cluster, zone, nodes) {
  if (!zones.has(cluster)) zones.set(cluster, new Map());
  const known = zones.get(cluster);
  if (!known.has(zone)) {
    const cells = new Uint8Array(cluster.size);
    for (const { cells: held } of nodes) {
      for (let partition = 0; partition < held.length; partition++) if (held[partition] && cells[partition] !== PRIMARY) cells[partition] = held[partition];
    }
    known.set(zone, cells);
  }
  return known.get(zone);
}

/** The order of the columns: by the holders, so that a healthy cluster is a staircase. */
export function columns(cluster) {
  const sorted = [...cluster.nodes.keys()].sort((a, b) => {
    const [one, other] = [cluster.nodes[a], cluster.nodes[b]];
    return byName(one.zone ?? "", other.zone ?? "") || byName(one.id, other.id);
  });
  const rank = new Map(sorted.map((at, place) => [at, place]));
  const key = Float64Array.from(cluster.primaries, (primary, partition) => {
    const holders = [primary, ...cluster.replicas[partition]].slice(0, 3);
    return holders.reduce((sum, at) => sum * 1000 + (rank.get(at) ?? 999), 0);
  });
  return Uint32Array.from(key.keys()).sort((a, b) => key[a] - key[b] || a - b);
}

const because = ({ trigger, trigger_node: node }) => ({
  node_join: `${node ?? "a node"} joined`, node_leave: `${node ?? "a node"} is draining`, repair: `${node ?? "a node"} stayed down`,
  bootstrap: "the cluster was bootstrapped", manual: "an operator requested it" })[trigger] ?? "the balance had changed";

/** Returns the events as sentences, newest first. */
export function story(events) {
  const lines = [];
  const plans = new Map(), outages = new Map();
  // The node supplies the sentences. The page only merges related events into one line.
  const alone = { node_joined: "", node_rejoined: "", leader_changed: "", node_changed: "", drain_started: "",
    drain_cancelled: "", config_changed: "", work_paused: "", work_resumed: "", node_unhealthy: "warn", partition_lost: "bad" };
  for (const { seq, index, at, by, type, data, text } of events) {
    const add = (text, tone = "") => (lines.push({ seq, at, tone, text: by ? `${text} (${by})` : text }), lines.at(-1));
    if (type in alone) add(text, alone[type]);
    if (type === "node_left") outages.set(index, add(text, data.reason === "failed" ? "warn" : ""));
    if (type === "rebalance_started") plans.set(data.plan, add(text));
    if (type === "rebalance_completed") {
      const moved = `${count(data.partitions_moved, "partition")} moved in ${duration(Date.parse(at) - Date.parse(data.started_at))}, because ${because(data)}`;
      const begun = plans.get(data.plan);
      if (begun) Object.assign(begun, { text: moved }); else add(moved);
    }
    if (type === "partitions_changed") {
      const taken = new Set(data.changes.filter(it => it.reason === "failover" && it.role === "primary").map(it => it.partition));
      if (!taken.size) continue;
      const took = `${count(taken.size, "partition")} failed over`;
      const outage = outages.get(index);
      if (outage) outage.text += `; ${took}`; else add(`${took} to a new primary`);
    }
  }
  return lines.reverse();
}

const KINDS = { join: "is joining", leave: "is leaving the cluster", drain: "is draining", handover: "is handing over its primaries", restart: "may restart", repair: "is awaited before repair" };

/** Returns the operations in few lines: transfers are grouped by the node that runs them. */
export function underway(operations) {
  const lines = [], groups = new Map();
  for (const { id, kind, node, partition, state, progress, blockers } of operations) {
    const reason = blockers[0];
    if (partition == null) {
      const title = kind === "plan" ? "Partitions are moving to their new nodes" : `${node} ${KINDS[kind] ?? kind}`;
      lines.push({ key: id, title, ...progress, text: reason?.text, late: state === "overdue" });
      continue;
    }
    const does = { migration: "is copying", catch_up: "is catching up on", cleanup: "is deleting old replicas of" }[kind];
    const title = `${reason?.node ?? "The cluster"} ${does}`;
    const group = groups.get(title) ?? { key: title, partitions: [], done: 0, total: 0 };
    const part = reason?.copied?.total ? reason.copied : progress;
    group.partitions.push(partition);
    group.done += part.done;
    group.total += part.total;
    group.late ||= state === "overdue";
    if (reason?.waited_ms > 5000) group.text ??= reason.text;
    groups.set(title, group);
  }
  for (const group of groups.values()) {
    const one = group.partitions.length === 1;
    lines.push({ ...group, title: `${group.key} ${one ? "partition" : "partitions"} ${some(group.partitions.map(String))}` });
  }
  return lines;
}
