// The type of a file in metrics/dashboards. Grafana's own `Dashboard` accepts any options and any targets,
// so this type narrows them for each panel type. To use another panel type, add it to `DataPanel`.
import type * as grafana from "@grafana/schema";
import type * as barGauge from "@grafana/schema/dist/esm/raw/composable/bargauge/panelcfg/x/BarGaugePanelCfg_types.gen";
import type * as stat from "@grafana/schema/dist/esm/raw/composable/stat/panelcfg/x/StatPanelCfg_types.gen";
import type * as timeSeries from "@grafana/schema/dist/esm/raw/composable/timeseries/panelcfg/x/TimeSeriesPanelCfg_types.gen";

export type Dashboard = Json<Omit<grafana.Dashboard, "panels"> & { panels: (Row | DataPanel)[] }>;

/** Replaces each string enum with its values, because TypeScript does not assign a literal to such an enum. */
type Json<T> = T extends string ? `${T}` : T extends object ? { [Key in keyof T]: Json<T[Key]> } : T;

interface Row extends Omit<grafana.RowPanel, "panels"> {
  panels: DataPanel[];
}

type DataPanel =
  | Panel<"bargauge", barGauge.Options>
  | Panel<"stat", stat.Options>
  | Panel<"timeseries", timeSeries.Options, timeSeries.FieldConfig>;

interface Panel<Type, Options, Custom = never> extends Omit<grafana.Panel, "type" | "options" | "fieldConfig" | "targets"> {
  type: Type;
  /** An omitted option has Grafana's default. An option that is present must be complete. */
  options?: Partial<Options>;
  fieldConfig?: Omit<grafana.FieldConfigSource, "defaults"> & {
    defaults: Omit<grafana.FieldConfig, "custom"> & { custom?: Custom };
  };
  targets: PrometheusQuery[];
}

/** The package has no type for Prometheus queries. These are the fields that the dashboards use. */
interface PrometheusQuery extends grafana.DataQuery {
  expr: string;
  instant?: boolean;
  legendFormat?: string;
}
