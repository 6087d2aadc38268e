// The dashboard of `dmux lab --dashboard`, in a browser. All tests share one lab, and run in this order.
//
// They are in the long tier, because the unoptimised lab with its traffic takes half a core by itself. On a slow machine
// that leaves the browser almost nothing.

import assert from "node:assert/strict";
import { mkdtempSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { changes } from "./lab/changes.js";
import { charts } from "./lab/charts.js";
import { failures } from "./lab/failures.js";
import { legibility } from "./lab/legibility.js";
import { usability } from "./lab/usability.js";
import { views } from "./lab/views.js";
import { ADDRESS, DMUX, dmux, eventually, LONG, launch, recordingBrowser, says, start, visit } from "./support.js";

/** Longer than the lab's own timeout. */
const START_MS = 330_000;

/** The running lab. Its other fields are set before the first test. */
const lab = {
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

describe("the lab", LONG, () => {
  before(async () => {
    lab.dir = mkdtempSync(join(tmpdir(), "dmux-dashboard-"));
    const opener = recordingBrowser(lab.dir);
    const options = ["--hold", "--dashboard", "--keep", join(lab.dir, "lab")];
    lab.process = start(DMUX, ["lab", ...options], { BROWSER: opener.program, ...ownLab() });
    lab.address = await lab.process.prints(ADDRESS, START_MS);
    lab.api = await lab.process.prints(/dashboard of (\S+),/);
    lab.opened = await opener.address();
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

  test("the browser that the lab opens is signed in", () =>
    visit(lab.browser, lab.opened, (page) => says(page.locator("#status"), /^live/)));

  for (const tests of [views, usability, legibility, charts, changes, failures]) tests(lab);
});
