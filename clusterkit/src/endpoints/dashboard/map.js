// Draws the partitions of a node: one bar per partition, or bars that stand for several where there is no room.
import { BEHIND, COPY, COPYING, DOWN, PRIMARY } from "./cluster.js";

const ink = {};
let inkSince = 0; // Changes with the colours.

/** Reads the colours, because a canvas does not know the variables of the style sheet. */
export function readColours() {
  const probe = document.body.appendChild(document.createElement("i"));
  for (const name of ["primary", "copy", "warn", "bad", "move"]) {
    probe.style.color = `var(--${name})`;
    ink[name] = getComputedStyle(probe).color;
  }
  probe.remove();
  inkSince++;
}

/** Calls `draw` for each bar with its partitions and its place, unless the canvas shows `content` already. */
function bars(canvas, columns, content, draw) {
  const scale = devicePixelRatio;
  const width = Math.round(canvas.clientWidth * scale), height = Math.round(canvas.clientHeight * scale);
  if (!width || !columns.length) return;
  const wanted = [content, columns, width, height, inkSince];
  if (canvas.drawn?.every((value, at) => value === wanted[at])) return;
  canvas.drawn = wanted;
  if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
  const pen = canvas.getContext("2d");
  const number = Math.min(columns.length, Math.floor(width / (2 * scale)));
  const gap = width / number >= 4 * scale ? Math.round(scale) : 0;
  pen.globalAlpha = 1;
  pen.clearRect(0, 0, width, height);
  for (let bar = 0; bar < number; bar++) {
    const partitions = columns.subarray(Math.floor(bar * columns.length / number), Math.floor((bar + 1) * columns.length / number));
    const x = Math.round(bar * width / number);
    draw(pen, partitions, { x, width: Math.round((bar + 1) * width / number) - gap - x, height, scale });
  }
}

// A cell, its colour, its height, and whether only its outline is drawn.
const SHAPES = [[COPY, "copy", .45, false], [PRIMARY, "primary", 1, false], [COPYING, "move", .45, false], [BEHIND, "warn", .45, true], [DOWN, "warn", .45, true]];

export function drawNode(canvas, columns, cells) {
  bars(canvas, columns, cells, (pen, partitions, { x, width, height, scale }) => {
    const seen = new Uint32Array(6);
    for (const partition of partitions) seen[cells[partition]]++;
    for (const [cell, colour, part, hollow] of SHAPES) {
      if (!seen[cell]) continue;
      const top = Math.round(height * (1 - part));
      pen.globalAlpha = Math.max(hollow ? .8 : .3, seen[cell] / partitions.length);
      pen.fillStyle = ink[colour];
      pen.fillRect(x, top, width, height - top);
      const edge = Math.max(1, Math.round(1.5 * scale));
      if (!hollow) continue;
      if (width > 3 * edge) pen.clearRect(x + edge, top + edge, width - 2 * edge, height - top - 2 * edge);
      else pen.clearRect(x, top + edge, width, height - top - 2 * edge);
    }
  });
}

/** Draws the replication state of the partitions: amber is the share of missing replicas. */
export function drawSum(canvas, columns, cluster) {
  bars(canvas, columns, cluster, (pen, partitions, { x, width, height, scale }) => {
    let missing = 0, unserved = false;
    for (const partition of partitions) {
      missing += Math.max(0, cluster.wanted - cluster.complete[partition]) / cluster.wanted / partitions.length;
      unserved ||= cluster.primaries[partition] < 0;
    }
    pen.fillStyle = ink[unserved ? "bad" : "copy"];
    pen.fillRect(x, 0, width, height);
    if (unserved || !missing) return;
    const part = Math.round(Math.max(5 * scale, missing * height));
    pen.fillStyle = ink.warn;
    pen.fillRect(x, 0, width, part);
    pen.clearRect(x, part, width, scale);
  });
}
