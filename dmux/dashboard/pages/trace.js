// The view "Trace": the answer of `dmux explain`, stage by stage.

import { call, latestOnly, messageOf } from "./api.js";
import { fill, grouped, html, labelled, milliseconds, write } from "./dom.js";
import { example } from "./example.js";
import { current, link } from "./route.js";
import { table } from "./table.js";

/** Label and placeholder of each field. */
const FIELDS = {
  client: ["Client's IP address", ""],
  protocol: ["Protocol", "name or number"],
  provider: ["Provider", "any"],
  group: ["Group", "name or address"],
  client_port: ["Client's port", "any"],
  metalink: ["Metalink's MLI", ""],
  gateway: ["Gateway", "the dashboard's"],
};
/**
 * Each kind of trace: its label, its fields, and the object that it needs. The first field is required, and so is a
 * client.
 */
const KINDS = {
  protocol: {
    label: "a protocol router",
    fields: ["protocol", "client", "provider", "gateway"],
    needs: "live protocol router",
  },
  group: {
    label: "an anycast group",
    fields: ["group", "client", "client_port"],
    needs: "anycast group with a serving member",
  },
  metalink: { label: "a metalink", fields: ["metalink", "gateway"], needs: "metalink" },
};
const ALL_KINDS = /** @type {TraceKind[]} */ (Object.keys(KINDS));
/** Maximum number of rejected routers that are shown at first. */
const FIRST_REJECTED = 20;

/**
 * @param {string} label
 * @param {string} value
 */
function pair(label, value) {
  return html("div", {}, html("dt", {}, label), html("dd", {}, html("code", {}, value || "(no entry)")));
}

/**
 * @param {string} name
 * @param {string} key
 * @param {string} inSwitch
 * @param {string} inPlan
 * @param {boolean} differs
 */
function stage(name, key, inSwitch, inPlan, differs) {
  const title = html("h3", {}, name, differs && html("strong", {}, " differs from the plan"));
  const values = html("dl", {}, pair("read from the switch", inSwitch), pair("planned", inPlan));
  return html("li", { class: differs ? "stage differs" : "stage" }, title, !!key && html("code", {}, key), values);
}

/**
 * The stages of a packet.
 * @param {string} title
 * @param {Proof[]} proof
 * @param {{outcome: string, planned_outcome: string}} [result]
 */
function path(title, proof, result) {
  const stages = proof.map(({ table, key, in_switch, in_plan, differs }) =>
    stage(table, key, in_switch, in_plan, differs),
  );
  if (result) {
    const { outcome, planned_outcome } = result;
    stages.push(
      stage("result", "", outcome || "(not read)", planned_outcome, !!outcome && outcome !== planned_outcome),
    );
  }
  return html("section", {}, html("h2", {}, title), html("ol", { class: "stages" }, ...stages));
}

/** @param {[string, string][]} hops name and description of each */
function overview(hops) {
  const hop = (/** @type {[string, string]} */ [name, text]) =>
    html("li", { class: "panel" }, html("strong", {}, name), html("span", { class: "quiet" }, text));
  return html("ol", { class: "hops", "aria-label": "Path" }, ...hops.map(hop));
}

/** @param {string | false} text */
const fault = (text) => !!text && html("p", { class: "notice bad" }, text);

/** @param {string} prefix of the filter that denies the client, if one does */
function denial(prefix) {
  return fault(prefix && `The filter of ${prefix} drops this client's packets. The trace shows their path without it.`);
}

/**
 * @param {Explanation} answer
 * @param {GatewayNames} gateways
 */
function rejectedRouters({ rejected, left_out }, gateways) {
  const card = (/** @type {Explanation["rejected"][number]} */ { router, reason, detail }) => {
    const where = `${router?.address} · provider ${router?.provider} · gateway ${gateways[router?.gateway ?? 0]}`;
    const title = html("h3", {}, router?.name || router?.address, " ", html("code", {}, reason));
    return html("li", { class: "panel" }, title, html("p", { class: "quiet" }, where), html("p", {}, detail));
  };
  const list = html("ul", { class: "rejected" }, ...rejected.slice(0, FIRST_REJECTED).map(card));
  const more = html("button", { type: "button" }, `Show all ${rejected.length}`);
  more.addEventListener("click", () => {
    fill(list, ...rejected.map(card));
    more.remove();
  });
  return html(
    "section",
    {},
    html("h2", {}, "Rejected routers"),
    rejected.length ? list : html("p", {}, "There is no other router of this protocol."),
    rejected.length > FIRST_REJECTED && more,
    left_out > 0 && html("p", { class: "quiet" }, `and ${grouped(left_out)} more that the controller does not list`),
  );
}

/**
 * @param {Explanation} answer
 * @param {string[]} notes
 * @param {GatewayNames} gateways
 */
function toRouter(answer, notes, gateways) {
  const { chosen, metalink, distance_us, bucket, next_gateway } = answer;
  const provider = answer.provider === 1 ? "any provider" : `provider ${answer.provider}`;
  const source = metalink ? `endpoint ${metalink.metalink?.mac}` : `client ${answer.client}`;
  /** @type {[string, string][]} */
  const hops = [
    [source, `protocol ${answer.protocol}, ${provider}`],
    [
      `gateway ${answer.gateway_name || answer.gateway}`,
      `policy ${answer.policy}${bucket === null ? "" : `, bucket ${bucket}`}`,
    ],
  ];
  if (chosen) {
    const distance = distance_us === null ? "" : `, ${milliseconds(distance_us)} away`;
    hops.push([
      `router ${chosen.name}`,
      `${chosen.address}, registered at gateway ${gateways[chosen.gateway]}${distance}`,
    ]);
  } else hops.push(["no router", answer.planned_outcome]);
  const backup =
    next_gateway === null ? [] : [`Backup: routers at gateway ${gateways[next_gateway]}, already programmed`];
  const paths = html(
    "div",
    {},
    path("Stages in the switch", answer.proof, answer),
    metalink && path("Stages of the router's reply", metalink.back, metalink),
  );
  return [
    overview(hops),
    denial(answer.denied_by),
    fault(answer.differs && `The switch differs from the plan; its state is "${answer.switch_state}".`),
    fault(answer.no_proof && `No entries from the switch: ${answer.no_proof}`),
    fault(answer.suspect && "The router's gateway does not respond, and no other gateway has a router."),
    ...[...notes, ...backup].map((note) => html("p", { class: "note" }, note)),
    html("div", { class: "explanation" }, paths, rejectedRouters(answer, gateways)),
  ];
}

/**
 * @param {About} about
 * @param {FlowName} name
 * @param {ExplainedFlow} answer
 * @param {GatewayNames} gateways
 */
function toMember(about, name, answer, gateways) {
  const { gateway, next, flow, flow_unknown, proof, no_proof, differs } = answer;
  /** @param {FlowEnd | null} end */
  const target = (end) =>
    end ? (end.proxy ? `a member at gateway ${gateways[end.proxy]}` : `member ${end.member}`) : "no member";
  const existing = flow
    ? `${target(flow.end)}, through port ${flow.port} of the gateway${flow.closing ? "; it is being closed" : ""}`
    : flow_unknown || "the switch has no such flow";
  const members = table(about, { name: "Members", columns: ["MEMBER", "GATEWAY", "STATE", "WEIGHT"] });
  members.load({ resource: "members", filter: `group=${name.group}`, limit: FIRST_REJECTED }, "recent");
  const candidates = html("section", {}, html("h2", {}, "Members of the group"), members.element);
  return [
    overview([
      [`client ${name.client}`, `to ${name.group}`],
      [`gateway ${gateways[gateway]}`, "the dashboard's gateway"],
      [no_proof ? "unknown" : target(next), "for new flows"],
    ]),
    denial(answer.denied_by),
    fault(differs && "The switch differs from the plan."),
    fault(no_proof && `No entries from the switch: ${no_proof}`),
    name.client_port > 0 && !no_proof && html("p", { class: "note" }, `From port ${name.client_port}: ${existing}`),
    html("div", { class: "explanation" }, path("Stages of a new flow in the switch", proof), candidates),
  ];
}

/**
 * @param {About} about
 * @returns {View}
 */
export function traceView(about) {
  const latest = latestOnly();
  const latestExample = latestOnly();
  const kinds = Object.entries(KINDS).map(([value, { label }]) => html("option", { value }, label));
  const kind = html("select", { onchange: changeKind }, ...kinds);
  const fields = Object.entries(FIELDS).map(([name, [text, placeholder]]) => {
    const input = html("input", { name, placeholder, autocomplete: "off", spellcheck: "false" });
    return { name, input, label: labelled(text, input) };
  });
  const copy = html("button", { type: "button", hidden: true, onclick: copyLink });
  const form = html(
    "form",
    { class: "tools", onsubmit: submit, oninput: dropExample },
    labelled("Packet to", kind),
    ...fields.map(({ label }) => label),
    html("button", { type: "submit", class: "primary" }, "Trace"),
    copy,
  );
  const result = html("div", { class: "trace" });

  const chosenKind = () => /** @type {TraceKind} */ (kind.value);

  function showFields() {
    const used = KINDS[chosenKind()].fields;
    for (const { name, input, label } of fields) {
      label.hidden = !used.includes(name);
      input.required = !label.hidden && [used[0], "client"].includes(name);
    }
  }

  function values() {
    return Object.fromEntries(
      fields.filter(({ label }) => !label.hidden).map(({ name, input }) => [name, input.value]),
    );
  }

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    const address = link("trace", values());
    if (address !== location.hash) history.pushState(null, "", address);
    show(current().parameters);
  }

  async function copyLink() {
    await navigator.clipboard.writeText(location.href);
    write(copy, "Link copied");
  }

  /** @param {URLSearchParams} parameters */
  function fillForm(parameters) {
    kind.value = ALL_KINDS.findLast((name) => parameters.has(name)) ?? "protocol";
    for (const { name, input } of fields) input.value = parameters.get(name) ?? "";
    showFields();
  }

  /** Discards an example that is still being read, so that it overwrites neither input nor another view's address. */
  function dropExample() {
    latestExample(Promise.resolve());
  }

  /** @param {unknown} error */
  function showError(error) {
    fill(result, html("p", { class: "notice bad", role: "alert" }, messageOf(error)));
  }

  function changeKind() {
    showFields();
    showExample([chosenKind()], {});
  }

  /**
   * Completes the form from the network, and traces that packet.
   * @param {TraceKind[]} kinds
   * @param {Record<string, string>} given
   */
  async function showExample(kinds, given) {
    // A trace that is still under way belongs to the form's earlier values.
    latest(Promise.resolve());
    copy.hidden = true;
    fill(result);

    const found = await latestExample(example(kinds, given)).catch(showError);
    if (found === undefined) return;
    if (found === null) {
      const missing = new Intl.ListFormat("en").format(kinds.map((name) => `no ${KINDS[name].needs}`));
      fill(result, html("p", { class: "notice" }, `There is nothing to trace yet: this network has ${missing}.`));
      return;
    }

    fillForm(new URLSearchParams(found));
    history.replaceState(null, "", link("trace", values()));
    await trace("This is an example. To trace another packet, change the fields and press Trace.");
  }

  /** @param {string} [introduction] */
  async function trace(introduction) {
    copy.hidden = false;
    write(copy, "Copy link");
    try {
      const answer = await latest(call("trace", values()));
      if (!answer) return;
      const time = html("p", { class: "quiet" }, `Traced at ${new Date().toLocaleString()}.`);
      const parts =
        "flow" in answer
          ? toMember(about, answer.name, answer.flow, answer.gateways)
          : toRouter(answer.explanation, answer.notes, answer.gateways);
      fill(result, !!introduction && html("p", { class: "quiet" }, introduction), ...parts, time);
    } catch (error) {
      showError(error);
    }
  }

  /** @param {URLSearchParams} parameters */
  async function show(parameters) {
    dropExample();
    fillForm(parameters);
    if (form.checkValidity()) return trace();

    const given = Object.fromEntries([...parameters].filter(([, value]) => value));
    await showExample(parameters.has(kind.value) ? [chosenKind()] : ALL_KINDS, given);
  }

  // A trace is not refreshed: it is the record of one moment, and each one reads the switch.
  const refresh = async () => {};
  const element = html("div", {}, html("h1", {}, "Trace a packet"), form, result);
  return { element, show, refresh, close: dropExample };
}
