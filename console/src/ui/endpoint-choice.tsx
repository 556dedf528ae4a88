// Selects the endpoint of a page. A tenant always gets its own.
import type { JSX } from "preact";
import { useContext } from "preact/hooks";
import type { List } from "../api";
import { type Loading, useData } from "../live";
import { useParameter } from "../router";
import { Caller } from "../session";

interface EndpointChoice {
  /** Absent for a tenant. */
  chooser?: JSX.Element;
  /** Empty for all endpoints, or while there is none to choose. */
  endpoint: string;
  names: Loading<string[]>;
}

/** Binds the choice to the URL parameter `endpoint`. The default is all endpoints if `allowsAll`, and else the first. */
export function useEndpointChoice(allowsAll: boolean): EndpointChoice {
  const own = useContext(Caller)?.endpoint;
  const [chosen, choose] = useParameter("endpoint");
  const list = useData<List<{ name: string }>>(own ? null : "/v1/endpoints", { fields: "name", sort: "name", limit: 1000 }, 5_000);
  if (own) return { endpoint: own, names: { data: [own] } };
  const names = list.data?.items.map(({ name }) => name).filter((name) => name !== "system");
  const endpoint = chosen || (allowsAll ? "" : (names?.[0] ?? ""));
  const options = [...new Set([...(names ?? []), endpoint])].filter(Boolean);
  const chooser = (
    <select aria-label="Endpoint" value={endpoint} onChange={(event) => choose(event.currentTarget.value)}>
      {allowsAll && <option value="">Any endpoint</option>}
      {options.map((name) => <option key={name} value={name}>{name}</option>)}
    </select>
  );
  return { chooser, endpoint, names: { data: names && options, error: list.error } };
}
