// Client-side routing. The URL holds the console's state, so every page and filter can be linked to.
import { type Query, withQuery } from "./api";
import { Store, useStore } from "./store";

export const address = new Store(location.pathname + location.search);

/** Returns the URL of a list or of one object. A name may be `endpoint/name`. */
export function href(kind: string, name?: string | number, query: Query = {}): string {
  const segments = name === undefined ? [] : String(name).split("/").map(encodeURIComponent);
  return withQuery(["/ui", kind, ...segments].join("/"), query);
}

export function navigate(to: string, replace = false): void {
  history[replace ? "replaceState" : "pushState"](null, "", to);
  address.set(location.pathname + location.search);
}

/** Returns the object kind and name from the URL path. */
export function useRoute(): [string, string] {
  const [kind = "", ...rest] = new URL(useStore(address), location.origin).pathname.split("/").slice(2);
  const name = rest.filter(Boolean).join("/");
  try {
    return [kind, decodeURIComponent(name)];
  } catch {
    return [kind, name];
  }
}

export function useParameter(name: string): [string, (value: string) => void] {
  const parameters = new URL(useStore(address), location.origin).searchParams;
  const set = (value: string) => {
    const current = Object.fromEntries(new URLSearchParams(location.search));
    navigate(withQuery(location.pathname, { ...current, [name]: value }), true);
  };
  return [parameters.get(name) ?? "", set];
}

addEventListener("popstate", () => address.set(location.pathname + location.search));

addEventListener("click", (event) => {
  const link = event.target instanceof Element ? event.target.closest("a") : null;
  const isPlainClick = !(event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
  if (link?.getAttribute("href")?.startsWith("/ui") && isPlainClick) {
    event.preventDefault();
    navigate(link.href);
  }
});
