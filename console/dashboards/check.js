// Type-checks the Grafana dashboards in metrics/dashboards against schema.ts, and tests that mistakes are found.
// Each dashboard is compiled as an object literal. An imported JSON file would have its strings widened, and
// its unknown keys ignored.
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";
import ts from "typescript";

const DIRECTORY = "../metrics/dashboards";

const VALID = `{"schemaVersion": 38, "graphTooltip": 1, "panels": [{
  "type": "timeseries",
  "options": {"tooltip": {"mode": "multi", "sort": "none"}},
  "fieldConfig": {"defaults": {"min": 0, "custom": {"drawStyle": "bars"}}, "overrides": []},
  "targets": [{"refId": "A", "expr": "up", "instant": true}]
}]}`;

/** The mistake, the text of VALID that it replaces, the replacement, and the error. @type {[string, string, string, RegExp][]} */
const MISTAKES = [
  ["a misspelt key of the dashboard", "graphTooltip", "graphToltip", /"graphToltip"' does not exist/],
  ["a misspelt option", '"tooltip"', '"toltip"', /"toltip"' does not exist/],
  ["a misspelt custom field", "drawStyle", "drawStile", /"drawStile"' does not exist/],
  ["a misspelt key of a target", "instant", "instent", /"instent"' does not exist/],
  ["a wrong enum value in an option", "multi", "many", /"many"' is not assignable/],
  ["a wrong enum value in a custom field", "bars", "bar", /"bar"' is not assignable/],
  ["a wrong value of a numeric enum", ": 1,", ": 9,", /'9' is not assignable/],
  ["a wrong type", '"min": 0', '"min": "0"', /'string' is not assignable to type 'number'/],
  ["a missing key", ', "sort": "none"', "", /'sort' is missing/],
  ["an option of another panel type", "timeseries", "stat", /"tooltip"' does not exist/],
  ["an unknown panel type", "timeseries", "graph", /"graph"' is not assignable/],
];

const files = readdirSync(DIRECTORY).filter((file) => file.endsWith(".json"));
assert.ok(files.length > 0, `${DIRECTORY} has no dashboards`);
const dashboards = new Map(files.map((file) => [file, readFileSync(`${DIRECTORY}/${file}`, "utf8")]));
const mistakes = new Map(MISTAKES.map(([name, right, wrong]) => [name, VALID.replace(right, wrong)]));
const errors = compile(new Map([...dashboards, ...mistakes, ["valid", VALID]]));

for (const file of files) {
  test(`${file} matches Grafana's schema`, () => assert.ok(!errors(file), `\n${errors(file)}`));
}
test("the dashboard without a mistake is accepted", () => assert.equal(errors("valid"), ""));
for (const [name, , , error] of MISTAKES) {
  test(`${name} is rejected`, () => assert.match(errors(name), error));
}

/**
 * Compiles JSON texts in memory, and returns a function from a text's name to its errors, with their line numbers.
 * @param {Map<string, string>} texts
 * @returns {(name: string) => string}
 */
function compile(texts) {
  const path = (/** @type {string} */ name) => `dashboards/${name}.ts`;
  const prefix = 'export const dashboard: import("./schema").Dashboard = ';
  const sources = new Map([...texts].map(([name, text]) => [path(name), prefix + text]));
  const { config } = ts.readConfigFile("tsconfig.json", ts.sys.readFile);
  const { options } = ts.convertCompilerOptionsFromJson({ ...config.compilerOptions, lib: ["es2023"], types: [] }, ".");
  const host = ts.createCompilerHost(options);
  host.readFile = (file) => sources.get(file) ?? ts.sys.readFile(file);
  const program = ts.createProgram([...sources.keys()], options, host);
  return (name) => {
    const source = program.getSourceFile(path(name));
    assert.ok(source, `${name} was not compiled`);
    const lines = ts.getPreEmitDiagnostics(program, source).map(({ start = 0, messageText }) => {
      const { line } = source.getLineAndCharacterOfPosition(start);
      return `${name}:${line + 1}: ${ts.flattenDiagnosticMessageText(messageText, "\n")}`;
    });
    return lines.join("\n");
  };
}
