// The entry point of dist/terminal.js: a terminal emulator that is connected to a process over a WebSocket.
// It imports only types from the rest of the console, because a second copy of a module has its own state.
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import type { Api } from "../api";
import "./styles";

/** The server's last message, or the reason that there was none. */
export type End =
  | { type: "exit"; exit_code: number }
  | { type: "error"; problem: Api["ProblemView"] }
  | { type: "refused" | "cut" | "overflow" };

interface Options {
  path: string;
  token: string;
  command: string[];
  onEnd: (end: End) => void;
}

const INPUT_MAX = 1 << 20;
/** A browser cannot slow a WebSocket down, so the session ends if this many bytes wait to be drawn. */
const BACKLOG_MAX = 32 << 20;
const OSC_HYPERLINK = 8;
const HIDE_CURSOR = "\x1b[?25l";

/** Returns the function that closes the session and removes the terminal. */
export function open(parent: HTMLElement, options: Options): () => void {
  const terminal = new Terminal({
    fontFamily: getComputedStyle(parent).getPropertyValue("--mono"),
    fontSize: 13,
    scrollback: 5000,
    theme: { background: "#0c111a", foreground: "#d7deea" },
  });
  // Output cannot create links. Titles, the clipboard and window operations have no handler.
  terminal.parser.registerOscHandler(OSC_HYPERLINK, () => true);
  // The process gets Tab, so Shift+Tab moves the focus out of the terminal.
  terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(parent);
  fit.fit();
  terminal.focus();
  parent.scrollIntoView({ block: "nearest" });
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(parent);
  const disconnect = connect(terminal, options);
  return () => {
    disconnect();
    observer.disconnect();
    terminal.dispose();
  };
}

function connect(terminal: Terminal, { path, token, command, onEnd }: Options): () => void {
  const socket = new WebSocket(location.origin.replace(/^http/, "ws") + path, ["berth.terminal", `berth.bearer.${token}`]);
  socket.binaryType = "arraybuffer";
  /** Input from before the connection opened. */
  let early: Uint8Array[] | null = [];
  let backlog = 0;
  const disconnect = () => {
    socket.onopen = socket.onmessage = socket.onclose = null;
    socket.close();
  };
  const finish = (end: End) => {
    disconnect();
    terminal.options.disableStdin = true;
    terminal.write(HIDE_CURSOR);
    onEnd(end);
  };
  const send = (message: string | Uint8Array) => socket.readyState === WebSocket.OPEN && socket.send(message);
  const input = (bytes: Uint8Array) => {
    if (early) early.push(bytes);
    else for (let at = 0; at < bytes.length; at += INPUT_MAX) send(bytes.subarray(at, at + INPUT_MAX));
  };
  socket.onopen = () => {
    send(JSON.stringify({ command, environment: ["TERM=xterm-256color"], tty: true, stdin: true, rows: terminal.rows, columns: terminal.cols }));
    const typed = early;
    early = null;
    typed?.forEach(input);
  };
  socket.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
    if (typeof data === "string") return finish(JSON.parse(data));
    // The first byte names the stream.
    const output = new Uint8Array(data).subarray(1);
    backlog += output.length;
    if (backlog > BACKLOG_MAX) finish({ type: "overflow" });
    else terminal.write(output, () => (backlog -= output.length));
  };
  socket.onclose = () => finish({ type: early ? "refused" : "cut" });
  terminal.onData((text) => input(new TextEncoder().encode(text)));
  terminal.onBinary((text) => input(Uint8Array.from(text, (character) => character.charCodeAt(0))));
  terminal.onResize(({ rows, cols }) => send(JSON.stringify({ type: "resize", rows, columns: cols })));
  return disconnect;
}
