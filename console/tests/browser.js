// Chromium launch options. The only host name that resolves is rebound.test, for the DNS rebinding test.
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";

export const launchOptions = {
  executablePath: process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim(),
  args: ["--disable-quic", "--no-proxy-server", "--host-resolver-rules=MAP rebound.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
};

/** With FROM_DISK=1, serves the scripts and styles from the working tree, so berth needs no rebuild. */
export async function useFilesFromDisk(context) {
  if (!process.env.FROM_DISK) return;
  for (const [file, contentType] of [["dist/app.js", "text/javascript"], ["dist/terminal.js", "text/javascript"], ["static/app.css", "text/css"]]) {
    await context.route(`**/ui/${file.split("/")[1]}`, (route) => route.fulfill({ body: readFileSync(file), contentType }));
  }
}
