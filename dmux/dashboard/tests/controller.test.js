// The dashboard of one controller without a switch, in a browser. All tests share it, and run in this order.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { access } from "./controller/access.js";
import { GROUP, settings } from "./controller/settings.js";
import {
  ADDRESS,
  DMUX,
  dmux,
  eventually,
  freePorts,
  launch,
  recordingBrowser,
  rowsOf,
  start,
  visit,
} from "./support.js";

/** The cluster of that controller. Its other fields are set before the first test. */
const cluster = {
  dir: mkdtempSync(join(tmpdir(), "dmux-controller-")),
  /** @param {string} name */
  path: (name) => join(cluster.dir, name),
  /** @param {...string} words */
  dmux: (...words) => dmux([...words, "--api", cluster.api]),
  /** @param {...string} words */
  json: async (...words) => JSON.parse(await cluster.dmux(...words, "-o", "json")),
  visit: (run) => visit(cluster.browser, cluster.address, run),
};

async function startController() {
  const operators = cluster.path("operators");
  const remote = cluster.path("remote");
  await dmux(["ca", "init", "--out", cluster.path("authority")]);
  await dmux(["ca", "init", "--out", operators]);
  await dmux(["ca", "controller", "--ca", operators, "--host", "127.0.0.1", "--name", "rome", "--out", remote]);

  const [raft, api, remoteApi, p4runtime] = (await freePorts(4)).map((port) => `127.0.0.1:${port}`);
  const config = `node = 1
data = "rome"
authority = "authority/ca.crt"
[gateway]
id = 1
name = "rome"
address = "192.0.2.1"
[cluster]
listen = "${raft}"
members.1 = "${raft}"
[api]
listen = "${api}"
[api.remote]
listen = "${remoteApi}"
cert = "remote/controller.crt"
key = "remote/controller.key"
ca = "operators/ca.crt"
[switch]
p4runtime = "${p4runtime}"
[[site.ports]]
number = 1
role = "wan"
mac = "02:00:00:00:00:01"
[dmux]
prefix = "198.51.100.0/24"
registration = "198.51.100.2"
services.1 = "198.51.100.1"
`;
  writeFileSync(cluster.path("rome.toml"), config);

  cluster.api = api;
  cluster.remoteApi = remoteApi;
  cluster.controller = start(DMUX, ["controller", "--bootstrap", "--config", cluster.path("rome.toml")]);
  // The cluster has given it the right to program its switch, which need not answer for that.
  await cluster.controller.prints(/owns its switch/);
}

describe("one controller", () => {
  before(async () => {
    await startController();
    await cluster.dmux("metanet", "create", "41", "--name", "video", "--by-owner");
    await cluster.dmux("group", "create", GROUP, "--name", "web", "--policy", "weighted", "--margin", "100ms");

    const opener = recordingBrowser(cluster.dir);
    cluster.dashboard = start(DMUX, ["dashboard", "--api", cluster.api, "--port", "0"], { BROWSER: opener.program });
    cluster.address = await cluster.dashboard.prints(ADDRESS);
    cluster.opened = await opener.address();
    cluster.browser = await launch();
  });

  after(async () => {
    await cluster.browser?.close();
    await cluster.dashboard?.stop();
    await cluster.controller?.stop();
    rmSync(cluster.dir, { recursive: true });
  });

  test("the view Charts has its charts, and the state of the certificates", () =>
    cluster.visit(async (page) => {
      await page.getByRole("link", { name: "Charts" }).click();
      await page.locator("[data-chart=packets]").waitFor();
      await eventually(async () => assert.match((await rowsOf(page.locator("#view")))[0].STATE, /^valid for \d+ days/));
    }));

  for (const tests of [access, settings]) tests(cluster);
});
