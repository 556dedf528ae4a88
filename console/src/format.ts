// Formats quantities and times.

export function count(value: number): string {
  return value.toLocaleString("en", { maximumFractionDigits: Math.abs(value) < 10 ? 2 : 0 });
}

export function plural(value: number, noun: string): string {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function bytes(value: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, Math.abs(value))) / 10));
  const scaled = value / 1024 ** power;
  return `${Number(scaled.toFixed(Math.abs(scaled) < 100 && power > 0 ? 1 : 0))} ${units[power]}`;
}

export function cpus(millis: number): string {
  return plural(millis / 1000, "CPU");
}

export function duration(ms: number): string {
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
  const seconds = ms / 1000;
  if (seconds < 90) return `${Number(seconds.toFixed(seconds < 10 ? 1 : 0))} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

export function ago(atMs: number): string {
  const ms = Date.now() - atMs;
  return ms < 10_000 ? "just now" : `${duration(ms)} ago`;
}

export function clock(atMs: number): string {
  return new Date(atMs).toLocaleTimeString("en-GB");
}

export function sentence(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

export function sum(counts: Record<string, number>): number {
  return Object.values(counts).reduce((all, one) => all + one, 0);
}

/** Formats the non-zero counts, largest first: `2 connected, 1 dead`. */
export function tally(counts: Record<string, number>): string {
  const present = Object.entries(counts).filter(([, value]) => value > 0);
  return present.sort((a, b) => b[1] - a[1]).map(([name, value]) => `${count(value)} ${name}`).join(", ");
}
