// Lists that fetch one page at a time, and their filters.
import type { ComponentChildren, JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type List, type Query, withQuery } from "../api";
import { useData } from "../live";
import { useParameter } from "../router";
import { Loaded } from "./basics";

interface PagedProps<T> {
  path: string;
  query: Query;
  children: (items: T[]) => ComponentChildren;
}

export function Paged<T>(props: PagedProps<T>): JSX.Element {
  // The key resets the list to its first page when the query changes.
  return <Pages key={withQuery(props.path, props.query)} {...props} />;
}

function Pages<T>({ path, query, children }: PagedProps<T>): JSX.Element {
  const [tokens, setTokens] = useState<string[]>([]);
  const list = useData<List<T>>(path, { limit: 25, sort: "name", ...query, page: tokens.at(-1) });
  const next = list.data?.next;
  return (
    <>
      <Loaded from={list}>{({ items }) => children(items)}</Loaded>
      {(next || tokens.length > 0) && (
        <div class="pager">
          <span class="muted">Page {tokens.length + 1}</span>
          <button disabled={tokens.length === 0} onClick={() => setTokens(tokens.slice(0, -1))}>Previous</button>
          <button disabled={!next} onClick={() => next && setTokens([...tokens, next])}>Next</button>
        </div>
      )}
    </>
  );
}

/** Returns `value` once it has been unchanged for 150 ms. */
export function useDebounced(value: string): string {
  const [debounced, setDebounced] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setDebounced(value), 150);
    return () => clearTimeout(timer);
  }, [value]);
  return debounced;
}

/** Returns a text box bound to the URL parameter `search`, and its debounced value. */
export function useNameFilter(): [JSX.Element, string] {
  const [search, setSearch] = useParameter("search");
  const label = "Filter by name";
  const box = <input type="search" aria-label={label} placeholder={label} value={search} onInput={(event) => setSearch(event.currentTarget.value)} />;
  return [box, useDebounced(search.trim())];
}

export function Choice({ parameter, choices }: { parameter: string; choices: string[] }): JSX.Element {
  const [value, setValue] = useParameter(parameter);
  return (
    <select aria-label={parameter} value={value} onChange={(event) => setValue(event.currentTarget.value)}>
      <option value="">Any {parameter}</option>
      {choices.map((choice) => <option>{choice}</option>)}
    </select>
  );
}
