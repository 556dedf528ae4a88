// Tests sign-in through a provider: the code flow in the console, and the device flow of `berth login`.
import { execFile } from "node:child_process";
import { mkdtempSync, writeFileSync } from "node:fs";
import { promisify } from "node:util";
import { expect } from "@playwright/test";
import { API, ISSUER, test as base } from "./cell.js";
import { Provider, newKey } from "./provider.js";

const GROUPS = [
  { group: "staff", role: "viewer" },
  { group: "shop", role: "operator", endpoint: "shop" },
];

async function apply(cell, object, ...flags) {
  writeFileSync(`${cell.home}/sign-in.json`, JSON.stringify(object));
  return cell.berth("apply", "-f", `${cell.home}/sign-in.json`, "--set", "people", ...flags);
}

const test = base.extend({
  provider: async ({ cell }, use) => {
    const provider = new Provider();
    await provider.start();
    provider.groups = { alice: ["staff", "shop"], bob: ["shop"], carol: ["sales"] };
    await apply(cell, { kind: "sign-in", name: "Example", issuer: ISSUER, client_id: "berth", groups: GROUPS });
    await use(provider);
    await provider.stop();
    expect(await apply(cell, { kind: "host", name: "h1" }, "--prune")).toContain("remove sign-in Example");
  },
});

async function authenticate(page, name) {
  await page.locator("[name=login]").fill(name);
  await page.locator("[name=password]").fill("any");
  await page.keyboard.press("Enter");
  await page.getByRole("button", { name: "Continue" }).click();
}

async function signIn(page, name, { path = "", endpoint = "" } = {}) {
  await page.context().clearCookies();
  await page.goto(`${API}/ui/${path}`);
  await page.getByLabel("Endpoint").fill(endpoint);
  await page.getByRole("button", { name: "Sign in with Example" }).click();
  await authenticate(page, name);
}

/** Runs `berth login` as a new user, approves it in the browser, and returns that user's `berth`. */
async function login(page, cell, name) {
  const env = { PATH: process.env.PATH, HOME: mkdtempSync(`${cell.home}/user-`) };
  const run = (...args) => promisify(execFile)(process.env.BERTH_BIN, args, { env });
  const running = run("login", API);
  const outcome = running.then(({ stdout }) => stdout, ({ stderr }) => stderr);
  let output = "";
  running.child.stderr.on("data", (data) => (output += data));
  await expect.poll(() => output).toMatch(/user_code=.*\n/);
  await page.context().clearCookies();
  await page.goto(output.match(/http\S+/)[0]);
  await page.getByRole("button", { name: "Approve" }).click();
  await authenticate(page, name);
  return { outcome: await outcome, berth: (...args) => run(...args).then(({ stdout }) => stdout, ({ stderr }) => stderr) };
}

test("console sign-in returns to the page with the highest role, or in the chosen scope", async ({ page, cell, provider, capture }) => {
  await page.goto(`${API}/ui/`);
  await expect(page.getByRole("button", { name: "Sign in with Example" })).toBeVisible();
  await capture("sign-in-provider");
  await signIn(page, "alice", { path: "container-vms?search=cart" });
  await expect(page.getByRole("main")).toContainText("cart-1");
  expect(page.url()).toBe(`${API}/ui/container-vms?search=cart`);
  await page.getByRole("button", { name: "Sign out" }).click();
  await provider.stop();
  await provider.start();
  await signIn(page, "alice", { path: "hosts", endpoint: "system" });
  await expect(page.getByRole("main")).toContainText("h6");
  const held = (await cell.get("/v1/credentials")).items.filter((it) => it.holder === "alice");
  const hours = (it) => (it.expires_at_ms - it.created_at_ms) / 3_600_000;
  expect(held.map((it) => `${it.role} ${it.endpoint} ${hours(it)}`)).toEqual(["operator shop 12", "viewer system 12"]);
  expect(await cell.berth("audit", "--principal", "alice")).toContain("/v1/sign-in");
});

test("a falsified ID token, a foreign response and a user without a role get no token", async ({ page, cell, provider }) => {
  const before = (await cell.get("/v1/credentials")).items;
  for (const [forgery, reason] of [
    [{ claims: { iss: "http://127.0.0.1:1" } }, /invalid issuer/i],
    [{ claims: { aud: "other" } }, /invalid audience/i],
    [{ claims: { aud: ["other", "berth"], azp: "other" } }, /another client/],
    [{ claims: { nonce: "other" } }, /invalid nonce/i],
    [{ claims: { nonce: undefined } }, /invalid nonce/i],
    [{ claims: { exp: Math.floor(Date.now() / 1000) - 600 } }, /expired/i],
    [{ key: newKey() }, /signature/i],
    [{ header: { alg: "none" } }, /ID token is invalid/],
  ]) {
    provider.forgery = forgery;
    await signIn(page, "bob");
    await expect(page.getByRole("alert")).toContainText(reason);
  }
  provider.forgery = null;
  for (const [name, endpoint, reason] of [["dave", "", "in no group"], ["carol", "", "map one of: sales"], ["bob", "analytics", "choose one of: shop"]]) {
    await signIn(page, name, { endpoint });
    await expect(page.getByRole("alert")).toContainText(reason);
  }
  await page.goto(`${API}/ui/signed-in?code=stolen&state=other`);
  await expect(page.getByRole("alert")).toContainText("not started that sign-in");
  expect((await cell.get("/v1/credentials")).items).toEqual(before);
  provider.forgery = {};
  await signIn(page, "bob");
  await expect(page.getByText("Live", { exact: true })).toBeVisible();
});

test("berth login outlasts the provider, and ends with the user's removal", async ({ page, cell, provider }) => {
  provider.groups.erin = ["shop"];
  provider.forgery = { key: newKey() };
  expect((await login(page, cell, "erin")).outcome).toContain("ID token is invalid");
  provider.forgery = null;
  const { outcome, berth } = await login(page, cell, "erin");
  expect(outcome).toContain("You are operator of endpoint shop");
  await provider.stop();
  expect(await berth("get", "container-vms")).toMatch(/^(?!.*kafka).*cart-1/s);
  expect(await berth("context", "list")).toContain("127.0.0.1-28101 *");
  expect(await berth("login")).toContain("cannot use the identity provider");
  expect(await cell.berth("status")).toContain("Health");
  await page.goto((await berth("ui", "--no-browser")).trim());
  await expect(page.getByText("Live", { exact: true })).toBeVisible();

  await provider.start();
  expect(await cell.berth("user", "delete", "erin")).toContain("cannot sign in until");
  expect(await berth("get", "container-vms")).toContain("revoked");
  await expect(page.getByRole("alert")).toContainText("revoked");
  expect((await login(page, cell, "erin")).outcome).toContain("erin was removed");
  expect(await cell.berth("user", "list")).toMatch(/erin +removed/);
  await cell.berth("user", "allow", "erin");
  expect((await login(page, cell, "erin")).outcome).toContain("You are operator");
});
