// The frame around the pages: navigation, search, the connection state and the keyboard shortcuts.
import type { ComponentChildren, JSX } from "preact";
import { useErrorBoundary, useLayoutEffect, useRef, useState } from "preact/hooks";
import { type Api, setToken } from "./api";
import { type Connection, connection } from "./live";
import { SECTIONS, type Section } from "./pages";
import { href, navigate, useRoute } from "./router";
import { useStore } from "./store";
import { Empty, Notice, Page } from "./ui/basics";
import { Search } from "./ui/search";

const THEME_KEY = "berth.theme";
const STATES: Record<Connection, [string, string]> = {
  connecting: ["quiet", "Connecting"],
  live: ["good", "Live"],
  "no-leader": ["warn", "No leader"],
  disconnected: ["bad", "Disconnected"],
};

document.documentElement.dataset.theme = localStorage.getItem(THEME_KEY) ?? "system";

export function Shell({ caller }: { caller: Api["CallerView"] }): JSX.Element {
  const [path, name] = useRoute();
  const state = useStore(connection);
  const sections = SECTIONS.filter((section) => section.forTenants || !caller.endpoint);
  const main = useRef<HTMLElement>(null);
  useShortcuts(sections);
  useLayoutEffect(() => {
    main.current?.focus();
    scrollTo(0, 0);
  }, [path, name]);
  return (
    <div class="shell">
      <nav aria-label="Sections">
        <a class="brand" href={href("")}><img src="/ui/icon.svg" alt="" width="26" height="26" />berth</a>
        {sections.map((section) => (
          <a href={href(section.path)} aria-current={section.path === path ? "page" : undefined}>
            {section.title}<kbd aria-hidden="true">g {section.key}</kbd>
          </a>
        ))}
      </nav>
      <header class="bar">
        <Search />
        <span class={`badge ${STATES[state][0]}`} role="status">{STATES[state][1]}</span>
        <span class="muted" title={caller.cell}>{caller.name}, {caller.role} of {caller.endpoint ?? "the cell"}</span>
        <Theme />
        <button onClick={() => setToken(null)}>Sign out</button>
      </header>
      <main ref={main} tabIndex={-1}>
        {state === "disconnected" && <Notice tone="bad">The connection to this scheduler is lost, so this page is outdated. Reconnecting… Every other scheduler serves the console too.</Notice>}
        {state === "no-leader" && <Notice tone="warn">This scheduler has no leader or lags behind. The page may be outdated, and changes can fail.</Notice>}
        <ErrorBoundary key={`${path}/${name}`}><Content section={sections.find((it) => it.path === path)} name={name} /></ErrorBoundary>
      </main>
    </div>
  );
}

function Content({ section, name }: { section?: Section; name: string }): JSX.Element {
  if (section && !name) return <section.All title={section.title} />;
  if (section?.One) return <section.One name={name} />;
  return <Page title="Not found"><Empty>This page does not exist, or your token does not give access to it.</Empty></Page>;
}

function ErrorBoundary({ children }: { children: ComponentChildren }): JSX.Element {
  const [error] = useErrorBoundary((thrown) => reportError(thrown));
  return error ? <Notice tone="bad">This page failed: {String(error)}. Reload it, in case the scheduler was upgraded.</Notice> : <>{children}</>;
}

function Theme(): JSX.Element {
  const [theme, setTheme] = useState(document.documentElement.dataset.theme);
  const choose = ({ currentTarget: { value } }: JSX.TargetedEvent<HTMLSelectElement>) => {
    localStorage.setItem(THEME_KEY, value);
    setTheme((document.documentElement.dataset.theme = value));
  };
  return (
    <select aria-label="Theme" value={theme} onChange={choose}>
      <option value="system">System theme</option>
      <option value="light">Light</option>
      <option value="dark">Dark</option>
    </select>
  );
}

function useShortcuts(sections: Section[]): void {
  useLayoutEffect(() => {
    let previous = "";
    const onKeyDown = (event: KeyboardEvent) => {
      const isTyping = event.target instanceof Element && event.target.closest("input, select, textarea, dialog");
      if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
      const section = previous === "g" && sections.find(({ key }) => key === event.key);
      previous = event.key;
      if (section) navigate(href(section.path));
      if (event.key === "/") {
        event.preventDefault();
        document.getElementById("search")?.focus();
      }
    };
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, []);
}
