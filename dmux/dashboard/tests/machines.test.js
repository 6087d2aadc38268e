// The dashboard of a network that `dmux up` has made, in a browser. All tests share it, and run in this order.
//
// The file runs itself again in a network namespace, which is the gateway's machine. Each other machine is a further
// namespace, behind a veth pair.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { ADDRESS, DMUX, dmux, eventually, launch, overprints, rowsOf, says, start, visit } from "./support.js";

if (!process.env.DMUX_OWN_NETWORK) {
  const words = ["--map-root-user", "--net", process.execPath, ...process.execArgv, import.meta.filename];
  const { status } = spawnSync("unshare", words, { stdio: "inherit", env: { ...process.env, DMUX_OWN_NETWORK: "1" } });
  process.exit(status ?? 1);
}

const PUBLIC = "203.0.113.1";
const MARKUP = "<img/src=x>";
const dir = mkdtempSync(join(tmpdir(), "dmux-machines-"));
/** The daemons of the machines, by name. */
const agents = new Map();
let browser, dashboard, address;

/** The variables that keep a machine's files in the test's directory. */
function filesOf(name) {
  const home = join(dir, name);
  return { DMUX_DIR: join(home, "dmux"), XDG_CONFIG_HOME: home, XDG_STATE_HOME: home };
}

const atBerlin = async (line) => (await dmux(line.split(" "), filesOf("berlin"))).trim();
const list = async (resource) => JSON.parse(await atBerlin(`get ${resource} -o json`));
const ip = (line) => execFileSync("ip", line.split(" "));

async function joinMachine(name, token) {
  const script = `
    ip link add eth0 type veth peer name ${name} netns ${process.pid}
    nsenter --target ${process.pid} --net ip link set ${name} up master lan
    ip link set lo up
    ip link set eth0 up
    ip address add 203.0.113.${10 + agents.size}/24 dev eth0
    exec "$0" join --foreground --name ${name} "$1"`;
  agents.set(name, start("unshare", ["--net", "sh", "-ec", script, DMUX, token], filesOf(name)));
  await agents.get(name).prints(/(has joined)/);
}

const mark = (page, name, state = "") => page.locator(`.machine${state}[data-name="${name}"] path`);

/** Clicks at a machine's mark. The picture takes the click, because it captures the pointer. */
async function openMachine(page, name) {
  await mark(page, name).waitFor();
  await mark(page, name).click({ force: true });
  await says(page.locator("dialog h2"), new RegExp(`machines: ${name}`));
}

async function dryRun(page, description) {
  await page.getByRole("button", { name: "Dry run" }).click();
  await says(page.locator("dialog pre"), description);
}

async function apply(page) {
  await page.getByRole("button", { name: "Apply" }).click();
  await page.locator("dialog .notice.good").waitFor();
}

describe("joined machines", () => {
  before(async () => {
    ip("link set lo up");
    ip("link add lan address 02:00:00:00:00:01 up type bridge");
    ip(`address add ${PUBLIC}/24 dev lan`);
    ip("route add default via 203.0.113.254");
    const up = ["up", "--foreground", "--name", "berlin", "--address", PUBLIC];
    agents.set("berlin", start(DMUX, up, filesOf("berlin")));
    await agents.get("berlin").prints(/(is up)/);

    await joinMachine("server", await atBerlin("invite member --group 80/tcp --group 25/tcp"));
    for (const name of ["asleep", "stolen"]) await joinMachine(name, await atBerlin("invite client"));
    await agents.get("asleep").stop();
    await atBerlin("revoke --machine stolen");

    dashboard = start(DMUX, ["dashboard"], filesOf("berlin"));
    address = await dashboard.prints(ADDRESS);
    browser = await launch();
  });

  after(async () => {
    await browser?.close();
    await dashboard?.stop();
    for (const agent of agents.values()) await agent.stop();
    rmSync(dir, { recursive: true });
  });

  test("an invitation shows its token once, and a machine joins with it", () =>
    visit(browser, address, async (page, go) => {
      await page.getByRole("button", { name: "Invite a machine" }).click();
      assert(await page.getByLabel("Groups, as in").isHidden());
      await dryRun(page, /new for 1 machine: client/);
      assert.deepEqual(await list("invitations"), []);

      await apply(page);
      const [, token] = (await page.locator(".secret").innerText()).match(/^sudo dmux join (dmux-join-1\.\S+)$/);
      await joinMachine("laptop", token);
      await page.keyboard.press("Escape");
      await mark(page, "laptop", ".connected").waitFor();

      await go("#/lists?of=changes&wide=true");
      await says(page.locator("tbody"), /new for 1 machine: client/);
      const kept = await page.evaluate(() => document.body.innerHTML + JSON.stringify(localStorage));
      assert(!kept.includes(token));
    }));

  test("a member is invited for a group, markup stays text, and the invitation is withdrawn", () =>
    visit(browser, address, async (page, go) => {
      await go("#/lists?of=invitations");
      await page.getByRole("button", { name: "Invite a machine" }).click();
      await page.getByLabel("Kind").selectOption("member");
      await page.getByLabel("Groups, as in").fill(`x${MARKUP}`);
      await page.getByRole("button", { name: "Dry run" }).click();
      await says(page.locator("dialog .bad"), /<img\/src=x>/);
      assert.equal(await page.locator("img").count(), 0);

      await page.getByLabel("Groups, as in").fill("80/tcp");
      await dryRun(page, /member 198.51.100.3:80\/tcp/);
      await apply(page);
      await page.keyboard.press("Escape");
      await page.locator(".scroller tbody button").click();
      await page.getByRole("button", { name: "Withdraw the invitation" }).click();
      await dryRun(page, /withdrawn/);
      await apply(page);
      assert.deepEqual(await list("invitations"), []);
    }));

  test("the map has the public address, and each machine with the shape of its state", () =>
    visit(browser, address, async (page, go) => {
      const shapes = new Set();
      for (const [name, state] of Object.entries({ server: ".connected", asleep: ".silent", stolen: ".revoked" })) {
        shapes.add(await mark(page, name, state).getAttribute("d"));
      }
      assert.equal(shapes.size, 3);
      assert.equal(await mark(page, "berlin").count(), 0);
      const gateway = await page.locator('.gateway[data-id="1"] text').allTextContents();
      assert(gateway.includes(PUBLIC) && gateway.includes("4 machines, 1 silent, 1 revoked"), `${gateway}`);
      assert.deepEqual(await overprints(page), []);

      await page.getByRole("link", { name: "1 revoked" }).click();
      const names = async (within) => (await rowsOf(page.locator(within))).map((row) => row.NAME);
      await eventually(async () => assert.deepEqual(await names("#view"), ["stolen"]));
      await go("#/lists?of=machines&filter=state=silent");
      await eventually(async () => assert.deepEqual(await names("#view"), ["asleep"]));
      await go("#/map?gateway=1");
      await eventually(async () => assert((await names("aside")).includes("server")));
    }));

  test("there is nothing to trace until a member serves, and then the example has a joined client", () =>
    visit(browser, address, async (page, go) => {
      await go("#/trace");
      await says(page.locator(".trace"), /^There is nothing to trace yet: this network has no live protocol router, /);

      const listen = "require('net').createServer((connection) => connection.destroy()).listen(80)";
      const inServer = ["--target", `${agents.get("server").pid}`, "--net"];
      agents.set("web server", start("nsenter", [...inServer, process.execPath, "--eval", listen]));
      await eventually(async () => {
        await page.reload();
        await page.locator(".trace > *").first().waitFor();
        assert.match(await page.locator(".trace").innerText(), /member [\d.]+:80\s+for new flows/);
      });
      const laptop = (await list("machines")).find(({ name }) => name === "laptop");
      assert.equal(await page.getByLabel("Client's IP address").inputValue(), laptop.address);
    }));

  test("thousands of machines at a gateway are drawn as a few marks and a number", () =>
    visit(browser, address, async (page) => {
      await page.route("**/api/map", async (route) => {
        const json = await (await route.fetch()).json();
        json.sites[0].machines.connected += 4000;
        await route.fulfill({ json });
      });
      await eventually(async () => assert.equal(await page.locator(".others").textContent(), "4,000 more"));
      assert.equal(await page.locator(".machine").count(), 4);
      await page.unrouteAll({ behavior: "ignoreErrors" });
    }));

  test("a server loses a group, and a machine is removed, each after a dry run", () =>
    visit(browser, address, async (page) => {
      const grantsOf = async (name) => (await list("machines")).find((machine) => machine.name === name)?.grants;
      await openMachine(page, "server");
      await page.getByRole("button", { name: "Withdraw a group" }).click();
      await page.getByRole("combobox").selectOption("198.51.100.3:25/tcp");
      await dryRun(page, /machine server: group 198.51.100.3:25\/tcp withdrawn/);
      await apply(page);
      assert.deepEqual(await grantsOf("server"), ["member 198.51.100.3:80/tcp"]);
      await page.keyboard.press("Escape");

      await openMachine(page, "laptop");
      await page.getByRole("button", { name: "Remove the machine" }).click();
      await dryRun(page, /machine laptop \(client\): removed/);
      assert.deepEqual(await grantsOf("laptop"), ["client"]);
      await apply(page);
      assert.equal(await grantsOf("laptop"), undefined);
      await mark(page, "laptop").waitFor({ state: "detached" });
    }));
});
