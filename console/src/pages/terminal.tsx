// A terminal in a running container. The emulator is a separate bundle, which is loaded on first use.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { type Api, asApiError, send, token, v1 } from "../api";
import { sentence } from "../format";
import { useRights } from "../session";
import type * as Emulator from "../terminal";
import { Card, Empty, Notice, type Tone } from "../ui/basics";

type Outcome = [Tone, string];

const BUNDLE = "/ui/terminal.js";
const WORD = /(?:"[^"]*"|'[^']*'|[^\s"'])+/g;

/** Splits a command at spaces outside quotes. Returns no words if a quote is not closed. */
function words(text: string): string[] {
  if (text.replace(WORD, "").trim()) return [];
  return (text.match(WORD) ?? []).map((word) => word.replace(/"([^"]*)"|'([^']*)'/g, "$1$2"));
}

function whyUnavailable(vm: Api["ContainerVmView"], operates: boolean): string | undefined {
  if (!operates) return "A terminal needs the operator role.";
  if (vm.state.phase !== "running") return "A terminal needs a running container.";
  return vm.paused ? "The container is paused. Unpause it to open a terminal." : undefined;
}

export function Terminal({ vm }: { vm: Api["ContainerVmView"] }): JSX.Element {
  const { operates } = useRights();
  const [text, setText] = useState("sh");
  const [command, setCommand] = useState<string[]>();
  const [outcome, setOutcome] = useState<Outcome>();
  const screen = useRef<HTMLDivElement>(null);
  useEffect(() => {
    if (!command) return;
    const path = v1`/container-vms/${vm.id}/terminal`;
    let isActive = true;
    let close = () => {};
    const report = (result: Outcome) => isActive && setOutcome(result);
    import(BUNDLE)
      .then(({ open }: typeof Emulator) => {
        if (!isActive || !screen.current) return;
        close = open(screen.current, { path, token: token.value ?? "", command, onEnd: (end) => void explain(end, path).then(report) });
      })
      .catch(() => report(["bad", "The terminal could not be loaded. Reload the page."]));
    return () => {
      isActive = false;
      close();
    };
  }, [command]);
  const reason = whyUnavailable(vm, operates);
  const isOpen = !!command && !outcome;
  const submit = (event: Event) => {
    event.preventDefault();
    const next = isOpen ? [] : words(text);
    setCommand(next.length > 0 ? next : undefined);
    setOutcome(isOpen || next.length > 0 ? undefined : ["bad", "Enter a command, and close every quote."]);
  };
  const form = operates && (
    <form class="actions" onSubmit={submit}>
      <input aria-label="Command" value={text} disabled={isOpen || !!reason} autocomplete="off" autocapitalize="off" spellcheck={false} onInput={(event) => setText(event.currentTarget.value)} />
      <button disabled={!isOpen && !!reason}>{isOpen ? "Close terminal" : "Open terminal"}</button>
    </form>
  );
  return (
    <Card title="Terminal" aside={form}>
      {outcome && <Notice tone={outcome[0]}>{outcome[1]}</Notice>}
      {command && <div class="terminal-screen"><div ref={screen} /></div>}
      {command ? <p class="muted">{(!isOpen && reason) || "Shift+Tab moves the focus out of the terminal."}</p> : <Empty>{reason ?? "Runs a command in the container."}</Empty>}
    </Card>
  );
}

async function explain(end: Emulator.End, path: string): Promise<Outcome> {
  switch (end.type) {
    case "exit":
      return [end.exit_code === 0 ? "good" : "warn", `The command exited with code ${end.exit_code}.`];
    case "error":
      return ["bad", sentence(end.problem.detail)];
    case "cut":
      return ["bad", "The connection was lost. The command may still be running."];
    case "overflow":
      return ["bad", "The terminal was closed, because output arrived faster than it could be shown. Redirect the output to a file."];
    case "refused": {
      // A browser hides the response to a failed handshake, so a plain request fetches the problem.
      const error = await send(path).then(() => undefined, asApiError);
      if (error && error.code !== "not-supported") return ["bad", sentence(error.message)];
      return ["bad", "The WebSocket connection failed. A proxy in front of the scheduler must forward WebSocket upgrades."];
    }
  }
}
