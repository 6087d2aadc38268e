// Dialogs: the fields of an object, and its changes. Each change is a dry run first.

import { call, messageOf } from "./api.js";
import { fill, html, labelled, write } from "./dom.js";
import { link } from "./route.js";

/** @param {boolean} flag */
const yesNo = (flag) => (flag ? "yes" : "no");

/**
 * @param {number} id
 * @param {boolean} [isDrained] unknown: both actions are offered
 * @returns {Action[]}
 */
export function gatewayActions(id, isDrained) {
  const parts = () => ({ operands: [`${id}`] });
  const drain = { label: "Drain the gateway", command: "gateway drain", parts };
  const undrain = { label: "Undrain the gateway", command: "gateway undrain", parts };
  return isDrained === undefined ? [drain, undrain] : [isDrained ? undrain : drain];
}

/**
 * @param {Router} router
 * @returns {Action[]}
 */
function routerActions({ protocol, address, draining_since_ms, penalty }) {
  const parts = () => ({ operands: [address], options: [option("protocol", `${protocol}`)] });
  const drain = { label: "Drain the router", command: "router drain", parts };
  const undrain = { label: "Undrain the router", command: "router undrain", parts };
  const clear = { label: "Clear the penalty", command: "router clear-penalty", parts };
  return [draining_since_ms === null ? drain : undrain, ...(penalty ? [clear] : [])];
}

/**
 * @param {Member} member
 * @returns {Action[]}
 */
function memberActions({ group, member, weight, drained }) {
  const operands = [group, member];
  const [label, command] = drained ? ["Undrain the member", "member undrain"] : ["Drain the member", "member drain"];
  return [
    { label, command, parts: () => ({ operands }) },
    {
      label: "Set the weight",
      command: "member weight",
      fields: [{ label: "Weight (0: the member's own)", name: "weight", value: `${weight}` }],
      parts: (values) => ({ operands: [...operands, values.weight] }),
    },
  ];
}

/**
 * @param {Group} group
 * @returns {Action[]}
 */
function groupActions({ address, name, policy }) {
  const fields = [
    { label: "Name", name: "name", value: name },
    { label: "Policy", name: "policy", value: policy?.by ?? "closest", choices: ["closest", "weighted"] },
    { label: "Margin of the policy weighted, ms", name: "margin-ms", value: `${policy?.margin_ms ?? ""}` },
    { label: "Maximum distance, ms, or any", name: "within-ms", value: `${policy?.within_ms ?? "any"}` },
    { label: "Client affinity", name: "affinity", value: yesNo(policy?.affinity ?? true), choices: ["yes", "no"] },
    { label: "Copies of each packet", name: "copies", value: `${policy?.copies ?? 1}` },
  ];
  /** @type {Action["parts"]} */
  const parts = (_, changed) => ({ operands: [address], options: changed });
  return [{ label: "Change the group", command: "group set", fields, parts }];
}

/**
 * @param {Metanet} metanet
 * @returns {Action[]}
 */
function metanetActions({ id, name, admit_up_to, allow, deny, multipoint }) {
  const fields = [
    { label: "Name", name: "name", value: name },
    { label: "Admit up to this rate (empty: the owner decides)", name: "rate", value: `${admit_up_to ?? ""}` },
    { label: "Admit only these MAC addresses", name: "allow", value: allow.join(" ") },
    { label: "Never admit these MAC addresses", name: "deny", value: deny.join(" ") },
    { label: "Multipoint", name: "multipoint", value: yesNo(multipoint), choices: ["yes", "no"] },
  ];
  /** @type {Action["parts"]} */
  const parts = (values, changed) => {
    const options = [
      option("name", values.name),
      values.rate ? option("admit-up-to", values.rate) : option("by-owner"),
    ];
    for (const [field, value] of changed.filter(([field]) => field !== "name" && field !== "rate")) {
      options.push(...(value.match(/[^\s,]+/g) ?? ["none"]).map((item) => option(field, item)));
    }
    return { operands: [id.provider > 1 ? `${id.protocol}:${id.provider}` : `${id.protocol}`], options };
  };
  return [{ label: "Change the metanet", command: "metanet set", fields, parts }];
}

/** @returns {Action} */
export function inviteAction() {
  const fields = [
    { label: "Kind", name: "kind", value: "client", choices: ["client", "member", "router", "gateway", "operator"] },
    { label: "Groups, as in 80/tcp", name: "group", value: "", kind: "member" },
    { label: "Protocols", name: "protocol", value: "ipv6", kind: "router" },
    { label: "Role", name: "role", value: "read", choices: ["read", "operate", "admin"], kind: "operator" },
    { label: "Number of machines", name: "uses", value: "1" },
    { label: "Valid for", name: "valid-for", value: "24h" },
  ];
  /** @type {Action["parts"]} */
  const parts = (values) => {
    const options = [option("uses", values.uses), option("valid-for", values["valid-for"])];
    for (const { name } of fields.filter(({ kind }) => kind === values.kind)) {
      // An empty field becomes an empty value, so that the command's message names the option.
      options.push(...(values[name].match(/[^\s,]+/g) ?? [""]).map((item) => option(name, item)));
    }
    return { command: `invite ${values.kind}`, options };
  };
  // All kinds require the same role.
  return { label: "Invite a machine", command: "invite client", fields, parts, outcome: joinCommand };
}

/**
 * The outcome of an invitation. Nothing but this dialog has the token.
 * @param {string} token
 */
function joinCommand(token) {
  return [
    html("p", { class: "notice good" }, "Run this on the machine. The token is a secret, and is shown only this once."),
    html("pre", { class: "secret" }, `sudo dmux join ${token}`),
  ];
}

/**
 * @param {Machine} machine
 * @returns {Action[]}
 */
function machineActions({ fingerprint, grants }) {
  // The key, because the name may pass to another machine between the dry run and the change.
  const operands = [fingerprint];
  /** @type {Action[]} */
  const actions = [{ label: "Remove the machine", command: "machine remove", parts: () => ({ operands }) }];

  const groups = grants.flatMap((grant) => grant.match(/^member (.+)/)?.[1] ?? []);
  // A machine's last grant cannot be withdrawn.
  if (groups.length && grants.length > 1) {
    actions.push({
      label: "Withdraw a group",
      command: "machine withdraw",
      fields: [{ label: "Group", name: "group", value: groups[0], choices: groups }],
      parts: (values) => ({ operands, options: [option("group", values.group)] }),
    });
  }
  return actions;
}

/**
 * @param {string} name
 * @param {string | null} value
 * @returns {[string, string | null]}
 */
function option(name, value = null) {
  return [name, value];
}

/**
 * The changes of a list's object, and the parameters of its trace.
 * @param {string} resource
 * @param {unknown} object
 * @returns {{actions?: Action[], trace?: import("./route.js").Parameters}}
 */
function offers(resource, object) {
  switch (resource) {
    case "gateways": {
      const { id, drained } = /** @type {{id: number, drained: boolean}} */ (object);
      return { actions: gatewayActions(id, drained), trace: { gateway: id } };
    }
    case "announcements": {
      const { gateway, drained } = /** @type {{gateway: number, drained: boolean}} */ (object);
      return { actions: gatewayActions(gateway, drained) };
    }
    case "routers": {
      const router = /** @type {Router} */ (object);
      return { actions: routerActions(router), trace: { protocol: router.protocol } };
    }
    case "members": {
      const member = /** @type {Member} */ (object);
      return { actions: memberActions(member), trace: { group: member.group } };
    }
    case "groups": {
      const group = /** @type {Group} */ (object);
      return { actions: groupActions(group), trace: { group: group.address } };
    }
    case "metanets":
      return { actions: metanetActions(/** @type {Metanet} */ (object)) };
    case "machines":
      return { actions: machineActions(/** @type {Machine} */ (object)) };
    case "invitations": {
      const parts = () => ({ operands: [/** @type {{id: string}} */ (object).id] });
      return { actions: [{ label: "Withdraw the invitation", command: "invite withdraw", parts }] };
    }
    case "metalinks":
    case "leases": {
      const { id } = /** @type {{id: {gateway: number, mli: number}}} */ (object);
      return { trace: { gateway: id.gateway, metalink: id.mli } };
    }
    default:
      return {};
  }
}

/**
 * Opens a modal dialog in place of an open one. It is removed when it closes.
 * @param {string} title
 * @param {...Node} content
 */
function openDialog(title, ...content) {
  closeDialog();
  const close = html("button", { type: "button", onclick: closeDialog }, "Close");
  const heading = html("div", { class: "title" }, html("h2", { id: "dialog-title" }, title), close);
  const dialog = html(
    "dialog",
    { "aria-labelledby": "dialog-title", onclose: () => dialog.remove() },
    heading,
    ...content,
  );
  document.body.appendChild(dialog).showModal();
}

function closeDialog() {
  const dialog = document.querySelector("dialog");
  // Closing returns the focus to where it was.
  dialog?.close();
  dialog?.remove();
}

addEventListener("hashchange", closeDialog);

/**
 * Shows all fields of a row's object, and its changes.
 * @param {About} about
 * @param {string} resource
 * @param {Row} row
 */
export function openObject(about, resource, { object, cells }) {
  const { actions = [], trace } = offers(resource, object);
  const traceLink = trace && html("a", { href: link("trace", trace) }, "Trace a packet");
  const fields = fieldsOf(object, "").flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value)]);
  const json = html("pre", { tabindex: 0, role: "group", "aria-label": "JSON" }, JSON.stringify(object, null, 2));
  openDialog(
    `${resource}: ${object.name || cells[0]}`,
    html("div", { class: "tools" }, ...actionButtons(about, actions), traceLink),
    html("dl", {}, ...fields),
    html("details", {}, html("summary", {}, `dmux get ${resource} -o json`), json),
  );
}

/**
 * The names and texts of an object's fields, without empty ones. Times in ms since the Unix epoch become dates.
 * @param {unknown} value
 * @param {string} name
 * @returns {[string, string][]}
 */
function fieldsOf(value, name) {
  if (value === null || value === "") return [];
  if (Array.isArray(value) && value.every((item) => typeof item !== "object")) return fieldsOf(value.join(", "), name);
  if (typeof value === "object") {
    const inner = (/** @type {string} */ key) => `${name} ${Array.isArray(value) ? Number(key) + 1 : key}`.trim();
    return Object.entries(value).flatMap(([key, item]) => fieldsOf(item, inner(key)));
  }
  const label = name.replaceAll("_", " ");
  if (/\b(at|since|until) ms$/.test(label)) {
    return value ? [[label.slice(0, -" ms".length), new Date(Number(value)).toLocaleString()]] : [];
  }
  return [[label, typeof value === "boolean" ? (value ? "yes" : "no") : String(value)]];
}

/**
 * A button for each action. Those that the operator's role forbids are disabled, and name the required role.
 * @param {About} about
 * @param {Action[]} actions
 */
export function actionButtons(about, actions) {
  return actions.map((action) => {
    const required = about.forbidden[action.command];
    const label = required ? `${action.label} (requires the role ${required})` : `${action.label}…`;
    return html("button", { type: "button", disabled: !!required, onclick: () => openChange(action) }, label);
  });
}

/** @param {Action} action */
function openChange({ label, command, fields = [], parts, outcome }) {
  const controls = fields.map(({ value, choices }) => {
    const options = choices?.map((choice) => html("option", { selected: choice === value }, choice));
    return options ? html("select", {}, ...options) : html("input", { value, autocomplete: "off" });
  });
  const result = html("div", { role: "status" });
  const submit = html("button", { type: "submit" }, "Dry run");
  const inputs = fields.map((field, n) => labelled(field.label, controls[n]));
  const form = html("form", { class: "fields", onsubmit: dryRun, oninput: discard }, ...inputs, submit);
  /** Number of the form's current values. A dry run of earlier ones is not shown. */
  let version = 0;

  function showFieldsOfKind() {
    const chosen = controls[fields.findIndex(({ name }) => name === "kind")]?.value;
    for (const [n, { kind }] of fields.entries()) inputs[n].hidden = !!kind && kind !== chosen;
  }

  function discard() {
    showFieldsOfKind();
    fill(result);
    return ++version;
  }

  /** @param {unknown} error */
  const failure = (error) => html("p", { class: "notice bad" }, messageOf(error));

  /** @param {Event} [event] */
  async function dryRun(event) {
    event?.preventDefault();
    const own = discard();
    const values = fields.map(({ name }, n) => /** @type {[string, string]} */ ([name, controls[n].value.trim()]));
    const changed = values.filter(([, value], n) => value !== fields[n].value);
    const change = { command, options: [], operands: [], ...parts(Object.fromEntries(values), changed) };
    const content = await call("dry-run", change).then(preview, (error) => [failure(error)]);
    if (own === version) fill(result, ...content);
  }

  /** @param {Requests["dry-run"][1]} tried */
  function preview({ command, output, confirmation }) {
    const apply = html("button", { type: "button", class: "primary" }, "Apply");
    apply.addEventListener("click", async () => {
      apply.disabled = true;
      write(apply, "Applying…");
      fill(result, ...(await call("apply", { confirmation }).then(done, (error) => [failure(error)])));
      form.closest("dialog")?.querySelector("button")?.focus();
    });
    return [html("p", {}, "Dry run of ", html("code", {}, command)), html("pre", {}, output), apply];
  }

  /** @param {Requests["apply"][1]} applied */
  function done({ output, warnings }) {
    const content = outcome?.(output) ?? [html("p", { class: "notice good" }, output)];
    return [...content, ...warnings.map((warning) => html("p", { class: "notice" }, warning))];
  }

  showFieldsOfKind();
  openDialog(label, form, result);
  (controls[0] ?? submit).focus();
  if (!fields.length) dryRun();
}
