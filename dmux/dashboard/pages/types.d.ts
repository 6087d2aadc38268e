// Messages of the dashboard's server (dmux/cli/src/look/dashboard/requests.rs), and the objects of proto/dmux/api/v1 in them.

/** The pairs of request and answer, by name. */
interface Requests {
  about: [object, About];
  events: [{ after: number | null }, Feed];
  map: [{ outline: boolean; freshness: Freshness }, MapData];
  status: [object, StatusReport];
  list: [ListRequest, Page];
  chart: [{ name: string; filter: string; span_s: number }, Chart];
  trace: [Record<string, string>, Trace];
  "dry-run": [Change, { command: string; output: string; confirmation: string }];
  apply: [{ confirmation: string }, { output: string; warnings: string[] }];
}

/** A part of the page that the address selects. */
interface View {
  element: HTMLElement;
  /** Shows the parameters of the address. */
  show(parameters: URLSearchParams): Promise<void>;
  /** Reads the data again. */
  refresh(): Promise<void>;
  /** Releases what the garbage collector would not. */
  close?(): void;
}

type Freshness = "current" | "recent";

interface About {
  controller: string;
  operator: string | null;
  role: string | null;
  /** The role that each forbidden command requires. */
  forbidden: Record<string, string>;
  resources: { name: string; help: string }[];
  prometheus: boolean;
}

interface Age {
  ms: number;
  old_after_ms: number;
  error: string | null;
}

interface Feed {
  version: number;
  events: { at_ms: number; text: string }[];
  error: string | null;
}

interface StatusReport {
  findings: Finding[];
  working: number;
  unchecked: string[];
  promises: GatewayPromise[];
}

interface GatewayPromise {
  gateway: string;
  kind: string;
  subject: string;
  state: string;
  evidence: string;
  age_ms: number | null;
}

interface Finding {
  kind: string;
  severity: string;
  cause: string;
  remedy: string;
  more: number;
}

type Condition = "healthy" | "unknown" | "drained" | "degraded" | "down";

interface Site {
  id: number;
  name: string;
  address: string;
  /** Empty unless the gateway has one address. `address` is then its inner one. */
  public_addresses: string[];
  role: string;
  /** Empty for a gateway of this cluster. */
  peer: string;
  condition: Condition;
  faults: string[];
  announcement: string;
  drained: boolean;
  neighbours: number;
  established: number;
  routers: number;
  groups: number;
  access_links: number;
  machines: Machines;
}

type MachineState = "connected" | "silent" | "revoked";

interface Machine {
  name: string;
  address: string;
  grants: string[];
  fingerprint: string;
  revoked: boolean;
  /** Empty without a tunnel. */
  source: string;
  gateway: number;
}

interface MachineMark {
  state: MachineState;
  machine: Machine;
}

/** The numbers of a gateway's machines, and the few that are drawn. */
interface Machines extends Record<MachineState, number> {
  marks: MachineMark[];
}

interface Link {
  from: number;
  to: number;
  rtt_us: number;
  estimated: boolean;
}

interface MapData {
  outline: boolean;
  sites: Site[];
  links: Link[];
  /** Trusted network coordinates by gateway. */
  positions: Record<number, number[]>;
  warnings: string[];
  age: Age;
}

interface Point {
  x: number;
  y: number;
}

interface Box {
  left: number;
  right: number;
  top: number;
  bottom: number;
}

/** A place in a gateway's fan of machines. It has no mark if it stands for the machines that are not drawn. */
interface Spoke extends Point {
  mark?: MachineMark;
  label: string;
}

/** A gateway with the parts of its caption that have room. */
interface LabelledGateway {
  site: Site;
  at: Point;
  /** Its name, and then its summary. */
  lines: string[];
  fan: Spoke[];
}

interface RowSelection {
  resource: string;
  gateway?: number;
  filter?: string;
  sort?: string;
  descending?: boolean;
  wide?: boolean;
  offset?: number;
  limit: number;
}

interface ListRequest extends RowSelection {
  freshness: Freshness;
}

interface Row {
  cells: string[];
  /** As in `dmux get -o json`. */
  object: Record<string, unknown>;
}

interface Page {
  header: string[];
  rows: Row[];
  offset: number;
  matched: number;
  total: number;
  warnings: string[];
  age: Age;
}

interface Chart {
  title: string;
  unit: string;
  plot: { times: number[]; series: [string, (number | null)[]][]; left_out: number };
}

interface Change {
  command: string;
  options: [string, string | null][];
  operands: string[];
}

/** A change that the operator can choose. */
interface Action {
  label: string;
  command: string;
  /**
   * Fields of its form: label, name, initial value, and the permitted values if there are few. A field with a `kind` is
   * shown only while the field named "kind" has that value.
   */
  fields?: { label: string; name: string; value: string; choices?: string[]; kind?: string }[];
  /** Options and operands, from the values of all fields and of the changed ones. */
  parts(values: Record<string, string>, changed: [string, string][]): Partial<Change>;
  /** Shows the output of the applied command, if a notice is not enough. */
  outcome?(output: string): HTMLElement[];
}

interface Gateway {
  id: number;
  name: string;
  role: string;
  reachable: boolean;
}

interface Metalink {
  id: { gateway: number; mli: number };
  programmed: boolean;
}

interface Router {
  gateway: number;
  protocol: number;
  address: string;
  draining_since_ms: number | null;
  penalty: number;
}

interface Member {
  group: string;
  member: string;
  weight: number;
  drained: boolean;
}

interface Group {
  /** The gateways that have serving members. */
  serving: number[];
  address: string;
  name: string;
  policy: { by: string; margin_ms: number; within_ms: number | null; affinity: boolean; copies: number } | null;
}

interface Metanet {
  id: { protocol: number; provider: number };
  name: string;
  admit_up_to: number | null;
  allow: string[];
  deny: string[];
  multipoint: boolean;
}

interface Considered {
  address: string;
  name: string;
  provider: number;
  gateway: number;
}

interface Proof {
  table: string;
  key: string;
  in_switch: string;
  in_plan: string;
  differs: boolean;
}

interface Explanation {
  gateway: number;
  gateway_name: string;
  client: string;
  protocol: number;
  provider: number;
  bucket: number | null;
  chosen: Considered | null;
  distance_us: number | null;
  suspect: boolean;
  rejected: { router: Considered | null; reason: string; detail: string }[];
  left_out: number;
  proof: Proof[];
  no_proof: string;
  /** Prefix of the filter that denies the client. Empty: none. */
  denied_by: string;
  outcome: string;
  planned_outcome: string;
  differs: boolean;
  switch_state: string;
  next_gateway: number | null;
  policy: string;
  metalink: { metalink: { mac: string } | null; back: Proof[]; outcome: string; planned_outcome: string } | null;
}

interface FlowEnd {
  member: string;
  proxy: number;
}

interface ExplainedFlow {
  gateway: number;
  next: FlowEnd | null;
  flow: { end: FlowEnd | null; port: number; closing: boolean } | null;
  flow_unknown: string;
  proof: Proof[];
  no_proof: string;
  /** Prefix of the filter that denies the client. Empty: none. */
  denied_by: string;
  differs: boolean;
}

interface FlowName {
  client: string;
  client_port: number;
  group: string;
}

type TraceKind = "protocol" | "group" | "metalink";

/** Names by id. */
type GatewayNames = Record<number, string>;
type Trace = ({ explanation: Explanation; notes: string[] } | { name: FlowName; flow: ExplainedFlow }) & {
  gateways: GatewayNames;
};
