// Processes of dmux, a browser, and waiting for conditions.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { delimiter, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

export const ROOT = fileURLToPath(new URL("../../..", import.meta.url));
export const DMUX = process.env.DMUX ?? join(ROOT, "target/debug/dmux");
/** Timeout of all conditions, long enough for a busy machine. */
export const PATIENCE_MS = 60_000;
/** The options of tests that only `make test-long` runs. */
export const LONG = { skip: process.env.DMUX_TEST_LONG !== "1" && "in `make test-long`" };
/** Variables that would select the developer's own cluster or browser. */
const UNSET = ["DMUX_API", "DMUX_CONTEXT", "DMUX_PROMETHEUS", "BROWSER", "DISPLAY", "WAYLAND_DISPLAY"];
const ENVIRONMENT = Object.fromEntries(Object.entries(process.env).filter(([name]) => !UNSET.includes(name)));

/** @param {string} program */
export function onPath(program) {
  const candidates = (process.env.PATH ?? "").split(delimiter).map((folder) => join(folder, program));
  return candidates.find(existsSync);
}

/**
 * Repeats a check until it does not throw. Returns its result.
 * @template T
 * @param {() => T | Promise<T>} check
 */
export async function eventually(check, patienceMs = PATIENCE_MS) {
  for (const end = Date.now() + patienceMs; ; await sleep(100)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > end) throw error;
    }
  }
}

/**
 * Runs `dmux`, which must succeed. Returns its output.
 * @param {string[]} words
 * @param {Record<string, string>} env
 */
export async function dmux(words, env = {}) {
  return (await promisify(execFile)(DMUX, words, { env: { ...ENVIRONMENT, ...env }, maxBuffer: 1 << 28 })).stdout;
}

/**
 * Starts a daemon.
 * @param {string} program
 * @param {string[]} words
 * @param {Record<string, string>} env
 */
export function start(program, words, env = {}) {
  const child = spawn(program, words, { env: { ...ENVIRONMENT, ...env }, stdio: ["ignore", "pipe", "pipe"] });
  const ended = once(child, "close");
  let output = "";
  for (const stream of [child.stdout, child.stderr]) {
    stream.on("data", (text) => {
      output += text;
    });
  }
  process.once("exit", () => child.kill());
  return {
    pid: child.pid,
    /**
     * Waits for a text in the output. Returns the first group of the pattern.
     * @param {RegExp} pattern
     */
    async prints(pattern, patienceMs = PATIENCE_MS) {
      await eventually(() => assert(pattern.test(output) || child.exitCode !== null, output), patienceMs);
      return (output.match(pattern) ?? assert.fail(output))[1];
    },
    /** Sends SIGTERM. Returns the exit status. */
    async stop() {
      child.kill();
      return (await ended)[0];
    },
  };
}

/** The address that a dashboard prints, with its token. */
export const ADDRESS = /(http:\/\/127\.0\.0\.1:\d+\/#token=\S+)\n/;

/**
 * Distinct free ports of 127.0.0.1. They are below the ephemeral range, so no connection takes them meanwhile.
 * @param {number} count
 */
export async function freePorts(count) {
  const ports = [];
  for (let port = 20_000 + (process.pid % 10_000); ports.length < count; port++) {
    const server = createServer().listen(port, "127.0.0.1");
    if (await once(server, "listening").catch(() => null)) ports.push(port);
    await new Promise((resolve) => server.close(resolve));
  }
  return ports;
}

/**
 * A program for the variable BROWSER, which only records the address that it is to open.
 * @param {string} dir
 */
export function recordingBrowser(dir) {
  const program = join(dir, "browser");
  writeFileSync(program, '#!/bin/sh\necho "$1" >"$0.address"\n', { mode: 0o755 });
  return { program, address: () => eventually(() => readFileSync(`${program}.address`, "utf8").match(/(.+)\n/)[1]) };
}

export function launch() {
  const quiet = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
  const executablePath = onPath("chromium") ?? assert.fail("chromium is not on PATH");
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--no-first-run", ...quiet] });
}

/**
 * Opens a dashboard in a new browser profile, and runs a test. It fails if the page throws, violates its content
 * security policy, or requests anything from elsewhere.
 * @param {import("playwright-core").Browser} browser
 * @param {string} address
 * @param {(page: import("playwright-core").Page, go: (hash: string) => Promise<unknown>) => Promise<void>} run
 * @param {import("playwright-core").BrowserContextOptions} options
 */
export async function visit(browser, address, run, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ...options });
  context.setDefaultTimeout(PATIENCE_MS);
  const [page, { origin }, faults] = [await context.newPage(), new URL(address), []];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("console", (message) => /Content Security|Trusted/.test(message.text()) && faults.push(message.text()));
  page.on("request", (request) => request.url().startsWith(origin) || faults.push(request.url()));
  try {
    await page.goto(address);
    await page.locator("#view > *, #alert:not([hidden])").first().waitFor();
    await run(page, (hash) => page.goto(`${origin}/${hash}`));
    assert.deepEqual(faults, []);
  } finally {
    await context.close();
  }
}

/**
 * The rows of the first visible table in an element, as objects by column.
 * @param {import("playwright-core").Locator} within
 */
export function rowsOf(within) {
  return within.evaluate((element) => {
    const [head, ...rows] = element.querySelector(".scroller table:not([hidden])")?.rows ?? [];
    const texts = (row) => [...row.cells].map((cell) => cell.textContent);
    return rows.map((row) => Object.fromEntries(texts(row).map((text, n) => [texts(head)[n], text])));
  });
}

/**
 * Waits until an element's text matches.
 * @param {import("playwright-core").Locator} element
 * @param {RegExp} pattern
 */
export function says(element, pattern) {
  return eventually(async () => assert.match(await element.innerText(), pattern));
}

/**
 * The pairs of a map's text and another text or a mark that overlap on the screen.
 * @param {import("playwright-core").Page} page
 */
export function overprints(page) {
  return page.locator(".drawing").evaluate((drawing) => {
    // The box of a text is higher than its letters, by an amount that depends on the font.
    const LEADING = 2;
    const boxOf = (element) => {
      const { x, y, width, height } = element.getBBox();
      const { e: dx, f: dy } = element.getCTM();
      const name = element.textContent || "a mark";
      return { name, left: x + dx, right: x + dx + width, top: y + dy + LEADING, bottom: y + dy + height - LEADING };
    };
    const texts = [...drawing.querySelectorAll("text:not(:empty)")].map(boxOf);
    const marks = [...drawing.querySelectorAll(".gateway[data-id] path, .machine path")].map(boxOf);

    const pairs = [];
    for (const [n, a] of texts.entries()) {
      for (const b of [...texts.slice(n + 1), ...marks]) {
        const overlaps = a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
        if (overlaps) pairs.push(`${a.name} | ${b.name}`);
      }
    }
    return pairs;
  });
}
