// The search box. It sends one API request for each kind of object, limited to a few results.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type List, asApiError, get, v1 } from "../api";
import { href, navigate } from "../router";
import { useRights } from "../session";
import { useDebounced } from "./paged";

interface Named {
  name: string;
  endpoint: string;
}
interface Result {
  name: string;
  kind: string;
  link: string;
}

const CELL_KINDS = { clusters: "cluster", hosts: "host", datastores: "datastore" };
const TENANT_KINDS = { endpoints: "endpoint", "container-vms": "container VM", services: "service", volumes: "volume" };

async function find(search: string, kinds: Record<string, string>): Promise<Result[]> {
  const fields = "name,endpoint";
  const result = (kind: string, { name, endpoint }: Named): Result => {
    const isOwned = ["container-vms", "services", "volumes"].includes(kind);
    const link = href(kind, isOwned ? `${endpoint}/${name}` : name);
    return { name, link, kind: kinds[kind] + (isOwned ? ` of ${endpoint}` : "") };
  };
  const byName = Object.keys(kinds).map(async (kind) => {
    const list = await get<List<Named>>(`/v1/${kind}`, { search, fields, sort: "name", limit: 5 });
    return list.items.map((item) => result(kind, item));
  });
  const byId = async () => [result("container-vms", await get<Named>(v1`/container-vms/${search}`, { fields }))];
  const all = await Promise.all([...byName, /^[0-9a-f]{8,64}$/.test(search) ? byId().catch(() => []) : []]);
  return all.flat().sort((a, b) => Number(b.name === search) - Number(a.name === search));
}

export function Search(): JSX.Element {
  const { seesCell } = useRights();
  const [text, setText] = useState("");
  const [found, setFound] = useState({ search: "", results: [] as Result[], emptyMessage: "" });
  const [selected, setSelected] = useState(0);
  const search = useDebounced(text.trim());
  useEffect(() => {
    let isCurrent = true;
    const show = (results: Result[], emptyMessage: string) => {
      if (!isCurrent) return;
      setFound({ search, results, emptyMessage });
      setSelected(0);
    };
    if (search) {
      find(search, seesCell ? { ...CELL_KINDS, ...TENANT_KINDS } : TENANT_KINDS).then(
        (results) => show(results, `Nothing is named like “${search}”.`),
        (error) => show([], asApiError(error).message),
      );
    }
    return () => void (isCurrent = false);
  }, [search]);

  const isOpen = text.trim() !== "" && found.search === text.trim();
  const results = isOpen ? found.results : [];
  const open = (result?: Result) => {
    if (!result) return;
    setText("");
    navigate(result.link);
  };
  const onKeyDown = (event: JSX.TargetedKeyboardEvent<HTMLInputElement>) => {
    const step = { ArrowDown: 1, ArrowUp: results.length - 1 }[event.key];
    if (step !== undefined && results.length) {
      event.preventDefault();
      setSelected((selected + step) % results.length);
    }
    if (event.key === "Enter") open(results[selected]);
    if (event.key === "Escape") event.currentTarget.blur();
  };
  return (
    <div class="search" role="search">
      <input
        id="search" role="combobox" aria-label="Search" placeholder="Search by name or container ID"
        autocomplete="off" spellcheck={false} maxLength={255} value={text}
        aria-controls="results" aria-expanded={isOpen} aria-activedescendant={results.length ? `result-${selected}` : undefined}
        onInput={(event) => setText(event.currentTarget.value)} onKeyDown={onKeyDown} onBlur={() => setText("")}
      />
      <kbd aria-hidden="true">/</kbd>
      <ul id="results" role="listbox" hidden={!isOpen} onMouseDown={(event) => event.preventDefault()}>
        {results.map((result, index) => (
          <li id={`result-${index}`} role="option" aria-selected={index === selected} onClick={() => open(result)}>
            {result.name} <span class="muted">{result.kind}</span>
          </li>
        ))}
        {results.length === 0 && <li class="muted">{found.emptyMessage}</li>}
      </ul>
    </div>
  );
}
