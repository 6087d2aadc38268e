// The dashboard of `dmux lab --dashboard`, in a browser. All tests share one lab, and run in this order.

import assert from "node:assert/strict";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe } from "node:test";
import { access } from "./lab/access.js";
import { changes } from "./lab/changes.js";
import { charts } from "./lab/charts.js";
import { failures } from "./lab/failures.js";
import { legibility } from "./lab/legibility.js";
import { usability } from "./lab/usability.js";
import { views } from "./lab/views.js";
import { ADDRESS, DMUX, dmux, eventually, launch, start, visit } from "./support.js";

/** Longer than the lab's own timeout. */
const START_MS = 330_000;

/** The running lab. Its other fields are set before the first test. */
const lab = {
  dir: mkdtempSync(join(tmpdir(), "dmux-dashboard-")),
  /** @param {...string} words */
  dmux: (...words) => dmux([...words, "--api", lab.api]),
  /** @param {...string} words */
  json: async (...words) => JSON.parse(await lab.dmux(...words, "-o", "json")),
  visit: (run, options) => visit(lab.browser, lab.address, run, options),
  /**
   * Runs a check while a process of the lab is stopped.
   * @param {string} text part of its command line
   * @param {() => Promise<unknown>} check
   */
  async whileStopped(text, check) {
    const pid = pidOf(text);
    process.kill(pid, "SIGSTOP");
    try {
      await check();
    } finally {
      process.kill(pid, "SIGCONT");
    }
  },
  /**
   * Ends a process of the lab in an orderly way, and starts it again.
   * @param {string} name the lab's name for it
   * @param {string} text part of its command line
   */
  async restart(name, text) {
    process.kill(pidOf(text), "SIGTERM");
    // Until the process has ended, the lab answers that it runs already.
    await eventually(async () => assert.match(await dmux(["lab", "start", name], ownLab()), /is started/));
  },
};

/** The variable that selects this lab, although the developer may hold others. */
const ownLab = () => ({ DMUX_LAB: join(lab.dir, "socket") });

/** @param {string} text part of the command line of a process of the lab */
function pidOf(text) {
  const tasks = `/proc/${lab.process.pid}/task`;
  const children = readdirSync(tasks).flatMap((task) => readFileSync(`${tasks}/${task}/children`, "utf8").split(" "));
  const pid = children.find((pid) => pid && readFileSync(`/proc/${pid}/cmdline`, "utf8").includes(text));
  return Number(pid ?? assert.fail(`no process has ${text}`));
}

describe("the lab", () => {
  before(async () => {
    const opener = join(lab.dir, "browser");
    writeFileSync(opener, '#!/bin/sh\necho "$1" >"$0.address"\n', { mode: 0o755 });
    const options = ["--hold", "--dashboard", "--keep", join(lab.dir, "lab")];
    lab.process = start(DMUX, ["lab", ...options], { BROWSER: opener, ...ownLab() });
    lab.address = await lab.process.prints(ADDRESS, START_MS);
    lab.api = await lab.process.prints(/dashboard of (\S+),/);
    lab.opened = await eventually(() => readFileSync(`${opener}.address`, "utf8").match(/(.+)\n/)[1]);
    lab.browser = await launch();
    await eventually(async () => {
      // On a busy machine, routers may have flapped during the lab's steps.
      const routers = await lab.json("get", "routers");
      for (const { address } of routers.filter(({ state }) => state === "dampened")) {
        await lab.dmux("clear-penalty", address, "--protocol", "41");
      }
      assert.equal(routers.filter(({ state }) => state === "live").length, 4);
      assert.equal((await lab.json("get", "members")).length, 2);
      assert.equal((await lab.json("get", "metalinks"))[0].programmed, true);
    }, START_MS);
  });

  after(async () => {
    await lab.browser?.close();
    await lab.process?.stop();
    rmSync(lab.dir, { recursive: true });
  });

  for (const tests of [views, access, usability, legibility, charts, changes, failures]) tests(lab);
});
