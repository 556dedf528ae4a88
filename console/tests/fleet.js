// Starts a large cell with `berth simulate fleet`, and measures page load time and size.
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { useFilesFromDisk } from "./browser.js";

/** Maps each page's path to a text that appears once its data has loaded. */
export const PAGES = {
  "": "connected",
  clusters: "cluster-0",
  "clusters/cluster-0": "vm-",
  hosts: "host-0",
  "hosts/host-1": "Reserved memory",
  "container-vms": "vm-0",
  "container-vms?search=m-17": "vm-17",
  "container-vms/bench/vm-1": "The scheduler chose",
  datastores: "store-0-0",
  "datastores/store-0-0": "host-0",
  "endpoints/bench": "vm-0",
  events: "vm-",
  balance: "Planned moves",
};

export async function startFleet(hosts, vms, clusters) {
  const size = ["--hosts", hosts, "--vms", vms, "--clusters", clusters].map(String);
  const child = spawn(process.env.BERTH_BIN, ["simulate", "fleet", ...size], { stdio: ["ignore", "pipe", "inherit"] });
  const exit = once(child, "exit");
  const [line] = await Promise.race([once(child.stdout, "data"), exit]);
  const api = String(line).trim().split("=")[1];
  if (!api) throw new Error("berth simulate fleet failed");
  const link = execFileSync(process.env.BERTH_BIN, ["ui", "--no-browser", "--api", api], { encoding: "utf8" });
  return { api, token: link.trim().split("=")[1], stop: () => child.kill("SIGINT") && exit };
}

/** Loads a page without a cache. Returns the time until nothing is loading, and the bytes fetched from /v1. */
export async function load(browser, { api, token }, path) {
  const context = await browser.newContext();
  await useFilesFromDisk(context);
  const page = await context.newPage();
  await page.goto(`${api}/ui/${path}#token=${token}`);
  const measure = (text) => {
    if (document.querySelector("[aria-busy]") || !document.querySelector("main")?.textContent.includes(text)) return false;
    // A request that was repeated counts once.
    const requests = performance.getEntriesByType("resource").filter(({ name }) => name.includes("/v1/"));
    const sizes = new Map(requests.map(({ name, decodedBodySize }) => [name, decodedBodySize]));
    return { ms: performance.now(), bytes: [...sizes.values()].reduce((all, one) => all + one, 0) };
  };
  const result = await (await page.waitForFunction(measure, PAGES[path])).jsonValue();
  await context.close();
  return result;
}
