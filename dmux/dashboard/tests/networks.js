// Maps of random networks, as the dashboard's server sends them. The same seed gives the same map.

/** Upper bounds of a network's round trips: one machine, one data centre, one continent, the world. */
const MAX_RTTS_US = [1, 500, 40_000, 300_000];
/** As in dmux/cli/src/look/dashboard. */
const [MAX_FULL_MESH, MAX_MARKS] = [6, 7];
const NAMES = ["a", "oslo", "frankfurt-2", "ip-172-31-200-100.eu-central-1.compute.internal", "W".repeat(64)];

/** Returns a function that gives whole numbers below its argument (Park and Miller's generator). */
function randomNumbers(seed) {
  let state = (seed * 2_654_435_761) % 2_147_483_647 || 1;
  return (below) => {
    state = (state * 48_271) % 2_147_483_647;
    return state % below;
  };
}

function randomMachines(pick) {
  const machines = { connected: pick([0, 0, 1, 2, 6, 4000]), silent: pick([0, 0, 1, 1000]), revoked: pick([0, 0, 1]) };
  const states = ["revoked", "silent", "connected"].flatMap((state) => Array(machines[state]).fill(state));
  const marks = states.slice(0, MAX_MARKS).map((state) => ({ state, machine: { name: pick(NAMES), address: "" } }));
  return { ...machines, marks };
}

/**
 * @param {number} seed
 * @param {number} count number of gateways
 */
export function randomMap(seed, count) {
  const random = randomNumbers(seed);
  const pick = (choices) => choices[random(choices.length)];

  const sites = Array.from({ length: count }, (_, n) => ({
    id: n + 1,
    name: pick(NAMES),
    address: "192.0.2.1",
    public_addresses: pick([[], ["203.0.113.200"], ["2001:db8:1111:2222:3333:4444:5555:6666"]]),
    condition: pick(["healthy", "healthy", "degraded", "down"]),
    announcement: pick(["not configured", "announced"]),
    neighbours: random(3),
    established: 0,
    routers: pick([0, 1, 100_000]),
    groups: pick([0, 2, 1000]),
    access_links: pick([0, 0, 12]),
    machines: randomMachines(pick),
  }));

  const maxRtt = pick(MAX_RTTS_US);
  const links = [];
  for (let from = 1; from <= count; from++) {
    const last = count <= MAX_FULL_MESH ? count : Math.min(count, from + 2);
    for (let to = from + 1; to <= last; to++) {
      links.push({ from, to, rtt_us: random(pick([1, maxRtt, maxRtt])), estimated: false });
    }
  }
  return { outline: false, sites, links, positions: {}, warnings: [] };
}
