// Requests to /v1. The token is the only credential, and is sent only in the Authorization header.
import type { components } from "./schema";
import { Store } from "./store";

export type Api = components["schemas"];
export type Query = Record<string, string | number | boolean | undefined>;
export interface List<T> {
  items: T[];
  next?: string | null;
}

const TOKEN_KEY = "berth.token";
const READ_TIMEOUT_MS = 20_000;
/** These operations have no `consistency` parameter. */
const ALWAYS_CURRENT = /\/(replicas|balance)$/;

export const token = new Store(localStorage.getItem(TOKEN_KEY));
/** The reason that the last token was rejected, shown on the sign-in page. */
export const signOutReason = new Store("");

/** A failed API request. `status` is the HTTP status, or 0 if there was no response. */
export class ApiError extends Error {
  constructor(
    message: string,
    readonly status: number,
    readonly explanation?: Api["ExplanationView"] | null,
    readonly code?: string,
  ) {
    super(message);
  }
}

export function setToken(value: string | null, reason = ""): void {
  if (value) localStorage.setItem(TOKEN_KEY, value);
  else localStorage.removeItem(TOKEN_KEY);
  signOutReason.set(reason);
  token.set(value);
}

// Propagates sign-in and sign-out from other tabs.
addEventListener("storage", () => token.set(localStorage.getItem(TOKEN_KEY)));

/** Template tag that builds a /v1 path. Each interpolated name is URL-encoded as one segment. */
export function v1(parts: TemplateStringsArray, ...names: (string | number)[]): string {
  return "/v1" + String.raw(parts, ...names.map(encodeURIComponent));
}

export function withQuery(path: string, query: Query): string {
  const entries = Object.entries(query).filter(([, value]) => value !== undefined && value !== "");
  const text = new URLSearchParams(entries.map(([name, value]) => [name, String(value)])).toString();
  return text ? `${path}?${text}` : path;
}

export async function send(url: string, init: RequestInit = {}): Promise<Response> {
  const sentToken = token.value;
  const headers = { ...init.headers, Authorization: `Bearer ${sentToken}` };
  const response = await fetch(url, { ...init, headers, cache: "no-store" }).catch(() => {
    throw new ApiError("The scheduler does not respond.", 0);
  });
  if (response.ok) return response;
  const problem: Partial<Api["ProblemView"]> = await response.json().catch(() => ({}));
  const detail = problem.detail ?? `HTTP status ${response.status}`;
  if (response.status === 401 && sentToken === token.value) setToken(null, detail);
  throw new ApiError(detail, response.status, problem.explanation, problem.code);
}

/** Reads this replica's local state. A stale read needs no leader, and is consistent with the event stream. */
export async function get<T>(path: string, query: Query = {}): Promise<T> {
  const consistency = ALWAYS_CURRENT.test(path) ? undefined : "stale";
  const signal = AbortSignal.timeout(READ_TIMEOUT_MS);
  return (await send(withQuery(path, { ...query, consistency }), { signal })).json();
}

export async function post<T>(url: string, body?: object, method = "POST"): Promise<T> {
  const json = body && { body: JSON.stringify(body), headers: { "Content-Type": "application/json" } };
  return (await send(url, { method, ...json })).json();
}

export async function remove(path: string, query: Query = {}): Promise<void> {
  await send(withQuery(path, query), { method: "DELETE" });
}

export function asApiError(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  return new ApiError(error instanceof Error ? error.message : String(error), 0);
}
