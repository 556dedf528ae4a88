// Tests the logs, the terminal and the settings on the container VM page.
import { expect } from "@playwright/test";
import { API, MARKUP, card, confirm, eventStream, test } from "./cell.js";

async function openTerminal(page, command) {
  if (command) await page.getByLabel("Command").fill(command);
  await page.getByRole("button", { name: "Open terminal" }).click();
  return card(page, "Terminal");
}

test("logs resume after a restart without duplicates", async ({ page, cell, open }) => {
  await cell.run("shop", "twice", { Cmd: ["print one; sleep 1; print two; forever"] });
  await open("container-vms/shop/twice");
  const lines = page.locator(".logs span");
  await expect(lines).toHaveText(["one", "two"]);
  await expect(await confirm(page, "Stop")).toContainText("twice is stopped.");
  await page.keyboard.press("Escape");
  await expect(card(page, "Logs")).toContainText("Not running");
  await expect(card(page, "Terminal")).toContainText("needs a running container");
  await expect(page.getByRole("button", { name: "Open terminal" })).toBeDisabled();
  await confirm(page, "Start");
  await expect(lines).toHaveText(["one", "two", "one", "two"]);
  await cell.berth("delete", "--force", "twice");
});

test("logs are bounded, resume after a cut, and scroll only at the end", async ({ page, open }) => {
  let total = 300;
  await page.route("**/logs?*", (route) => {
    const since = Number(new URL(route.request().url()).searchParams.get("since_ms"));
    const all = Array.from({ length: total }, (_, index) => ({ at_ms: 1 + (index >> 3), stream: "stdout", text: `line ${index}` }));
    return route.fulfill(eventStream(...all.filter((line) => line.at_ms >= since).map((line) => ["line", line])));
  });
  await open("container-vms/shop/redis");
  const showsLastLines = () => expect(page.locator(".logs span")).toHaveText(Array.from({ length: 200 }, (_, index) => `line ${total - 200 + index}`));
  const distanceToEnd = () => page.locator(".logs").evaluate((it) => it.scrollHeight - it.scrollTop - it.clientHeight);
  await showsLastLines();
  total += 10;
  await showsLastLines();
  expect(await distanceToEnd()).toBeLessThan(8);
  await page.locator(".logs").evaluate((it) => new Promise((resolve) => {
    it.addEventListener("scroll", resolve);
    it.scrollTo(0, 1000);
  }));
  total += 10;
  await showsLastLines();
  expect(await distanceToEnd()).toBeGreaterThan(1000);
});

test("the terminal loads on demand, carries input and output, and reports the end", async ({ page, open, capture }) => {
  const urls = [];
  page.on("request", (request) => urls.push(request.url()));
  await open("container-vms/shop/redis");
  await expect(page.getByLabel("Command")).toHaveValue("sh");
  expect(urls).not.toContain(`${API}/ui/terminal.js`);
  const terminal = await openTerminal(page, "cat");
  await expect(terminal.getByLabel("Terminal input")).toBeFocused();
  // These keys are shortcuts outside the terminal.
  await page.keyboard.type("gh /tmp");
  await expect(terminal.locator(".xterm-rows")).toContainText("gh /tmp");
  await capture("terminal");
  await page.keyboard.press("Shift+Tab");
  await expect(page.getByRole("button", { name: "Close terminal" })).toBeFocused();
  await page.keyboard.press("Enter");
  await openTerminal(page, `sh -c "print bye; exit 3"`);
  await expect(terminal).toContainText("exited with code 3");
  await expect(terminal.locator(".xterm-rows")).toContainText("bye");
  await openTerminal(page, "missing");
  await expect(terminal).toContainText(/executable file not found|code 127/);
  await openTerminal(page, `echo "open`);
  await expect(terminal.getByRole("alert")).toContainText("close every quote");
});

test("the terminal resizes, shows colours but no links, and closes on navigation", async ({ page, open }) => {
  const messages = [];
  let isClosed = false;
  // A simulated container has no terminal size and prints no escape sequences.
  await page.routeWebSocket("**/terminal", (socket) => {
    socket.onClose(() => (isClosed = true));
    socket.onMessage((message) => {
      if (messages.push(JSON.parse(message)) > 1) return;
      socket.send(Buffer.from(`\x01\x1b]8;;${API}/ui/hosts\x07link\x1b]8;;\x07\r\n\x1b]0;changed\x07${MARKUP}\r\n\x1b[31mred\x1b[38;2;1;200;3mgreen`));
    });
  });
  await open("container-vms/shop/redis");
  const rows = (await openTerminal(page)).locator(".xterm-rows");
  await expect(rows).toContainText(MARKUP);
  expect(messages[0]).toMatchObject({ command: ["sh"], tty: true, stdin: true });
  await expect(rows.getByText("red", { exact: true })).toHaveCSS("color", "rgb(204, 0, 0)");
  await expect(rows.getByText("green")).toHaveCSS("color", "rgb(1, 200, 3)");
  await expect(rows.getByText("link")).toHaveCSS("text-decoration-line", "none");
  await expect(page.locator("main img")).toHaveCount(0);
  await expect(page).toHaveTitle("redis · berth");
  await page.setViewportSize({ width: 900, height: 860 });
  await expect.poll(() => messages.at(-1).columns).toBeLessThan(messages[0].columns);
  expect(messages.at(-1).type).toBe("resize");
  await page.getByRole("navigation").getByRole("link", { name: "Hosts" }).click();
  await expect.poll(() => isClosed).toBe(true);
});

test("a viewer sees the settings and gets no terminal", async ({ page, cell, open, capture }) => {
  const settings = { Tmpfs: { "/scratch": "" }, PortBindings: { "80/tcp": [{ HostIp: "127.0.0.1", HostPort: "28190" }] }, RestartPolicy: { Name: "on-failure", MaximumRetryCount: 3 } };
  await cell.run("shop", "configured", settings);
  await open("container-vms/shop/configured", await cell.viewerToken());
  await expect(card(page, "Details")).toContainText("on-failure, at most 3 times");
  await expect(card(page, "Mounts").getByRole("row", { name: "/scratch" })).toContainText("tmpfs");
  await expect(card(page, "Ports").getByRole("row", { name: "80/tcp" })).toContainText("28190");
  await expect(card(page, "NICs")).toContainText("bridge");
  await expect(card(page, "Terminal")).toContainText("needs the operator role");
  await expect(card(page, "Terminal").getByRole("button")).toHaveCount(0);
  await capture("settings");
  await cell.berth("delete", "--force", "configured");
});
