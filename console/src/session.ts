// The signed-in user's permissions. The console uses them only to hide controls; the API enforces them.
import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Api } from "./api";

export const Caller = createContext<Api["CallerView"] | null>(null);

export function useRights(): { seesCell: boolean; operates: boolean } {
  const caller = useContext(Caller);
  return { seesCell: !!caller && !caller.endpoint, operates: !!caller && caller.role !== "viewer" };
}
