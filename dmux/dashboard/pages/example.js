// The example with which the view "Trace" opens, from the objects of the network.

import { call } from "./api.js";

/** Client of a network without joined machines (RFC 5737). A trace sends no packet, so the client need not exist. */
const ANY_CLIENT = "203.0.113.12";
/** Maximum number of a list's objects among which an example is chosen. */
const MAX_CANDIDATES = 100;
/** Roles of controllers that answer. */
const ANSWERING = ["leader", "follower", "learner"];

/** @typedef {Record<string, string>} Fields values of the form by name */

/**
 * The first objects of a list.
 * @template Item
 * @param {string} resource
 * @param {string} filter
 * @returns {Promise<Item[]>}
 */
async function objects(resource, filter = "") {
  const { rows } = await call("list", { resource, filter, limit: MAX_CANDIDATES, freshness: "current" });
  return rows.map((row) => /** @type {Item} */ (row.object));
}

/** A joined client, if possible a connected one. */
async function joinedClient() {
  // Controllers of earlier releases lack this list.
  /** @type {Machine[]} */
  const machines = await objects("machines", "client").catch(() => []);
  const clients = machines.filter(({ grants, revoked }) => grants.includes("client") && !revoked);
  return clients.find(({ source }) => source) ?? clients.at(0);
}

/**
 * The name of a gateway that can answer a trace, if possible of the preferred one.
 * @param {number} preferred
 */
async function workingGateway(preferred) {
  /** @type {Gateway[]} */
  const gateways = await objects("gateways");
  const working = gateways.filter(({ reachable, role }) => reachable && ANSWERING.includes(role));
  return (working.find(({ id }) => id === preferred) ?? working.at(0))?.name ?? "";
}

/**
 * @param {Fields} given
 * @returns {Promise<Fields | null>}
 */
async function ofProtocol(given) {
  /** @type {[Router[], Machine | undefined]} */
  const [routers, client] = await Promise.all([objects("routers", "state=live"), joinedClient()]);
  const router = routers.at(0);
  const protocol = given.protocol ?? router?.protocol;
  if (!protocol) return null;
  const gateway = given.gateway ?? (await workingGateway(client?.gateway || router?.gateway || 0));
  return { protocol: `${protocol}`, client: client?.address ?? ANY_CLIENT, gateway };
}

/**
 * @param {Fields} given
 * @returns {Promise<Fields | null>}
 */
async function ofGroup(given) {
  /** @type {[Group[], Machine | undefined]} */
  const [groups, client] = await Promise.all([objects("groups"), joinedClient()]);
  const group = given.group ?? groups.find(({ serving }) => serving.length)?.address;
  return group ? { group, client: client?.address ?? ANY_CLIENT } : null;
}

/** @returns {Promise<Fields | null>} */
async function ofMetalink() {
  /** @type {Metalink[]} */
  const metalinks = await objects("metalinks");
  const metalink = metalinks.find(({ programmed }) => programmed) ?? metalinks.at(0);
  return metalink ? { metalink: `${metalink.id.mli}`, gateway: `${metalink.id.gateway}` } : null;
}

const EXAMPLES = { protocol: ofProtocol, group: ofGroup, metalink: ofMetalink };

/**
 * The fields of a trace of the first of these kinds for which the network has an object. Null if it has none.
 * @param {TraceKind[]} kinds
 * @param {Fields} given fields that are already chosen
 */
export async function example(kinds, given) {
  for (const kind of kinds) {
    const fields = await EXAMPLES[kind](given);
    // An MLI has a meaning only at its own gateway.
    if (fields) return kind === "metalink" ? fields : { ...fields, ...given };
  }
  return null;
}
