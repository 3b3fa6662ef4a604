// Runs before the dashboard, and gives it a cluster of 100 nodes and 16,384 partitions in place of the real one.
(() => {
  const NODES = 100, PARTITIONS = 16384, ZONES = "abcde";
  const real = window.fetch.bind(window);
  const answer = document => new Response(JSON.stringify(document), { headers: { "content-type": "application/json" } });
  const nothingNew = () => new Promise(resolve => setTimeout(() => resolve(new Response(null, { status: 304 })), 1000));

  // The documents of the real cluster, so that this one has the same fields.
  const grow = topology => {
    const node = at => ({ ...topology.nodes[0], id: `node-${at + 1}`, raft_id: at + 1, zone: ZONES[at % ZONES.length], status: at ? "active" : "down" });
    const partitions = [...Array(PARTITIONS).keys()];
    return { ...topology, nodes: [...Array(NODES).keys()].map(node), hash: { ...topology.hash, modulo: PARTITIONS },
      primaries: partitions.map(it => it % NODES), replicas: partitions.map(it => [1 + it % 33, 41 + it % 29].map(step => (it + step) % NODES)),
      epochs: partitions.map(() => topology.epoch), behind: undefined, joining: undefined };
  };
  window.looks = 0;
  window.fetch = async (url, options) => {
    const path = new URL(url, location).pathname;
    if (path === "/v1/status") window.looks++;
    if (path === "/v1/watch") return nothingNew();
    const found = await real(url, options);
    return path === "/v1/topology" ? answer(grow(await found.json())) : found;
  };

  // How many bars the page has drawn.
  window.drawn = 0;
  const { fillRect } = CanvasRenderingContext2D.prototype;
  CanvasRenderingContext2D.prototype.fillRect = function (...place) {
    window.drawn++;
    fillRect.apply(this, place);
  };

  // How long the page did not answer, at most.
  window.longestTask = 0;
  new PerformanceObserver(tasks => {
    for (const { duration } of tasks.getEntries()) window.longestTask = Math.max(window.longestTask, Math.round(duration));
  }).observe({ type: "longtask", buffered: true });
})();
