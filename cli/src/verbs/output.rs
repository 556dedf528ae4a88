//! Command output: tables, JSON and YAML. A pipe that closes early, as with `head`, is not an
//! error. Control characters are escaped, because names and labels come from other users.

use anyhow::{Context, Result};
use berth_model::notation::{escape_line, escape_lines};
use comfy_table::{ContentArrangement, Table, presets};
use std::io::{ErrorKind, Write};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    #[default]
    Table,
    Json,
    Yaml,
}

pub fn text(text: &str) -> Result<()> {
    let (text, mut out) = (escape_lines(text), std::io::stdout().lock());
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(error).context("cannot write to standard output")
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

pub fn line(line: &str) -> Result<()> {
    text(&format!("{line}\n"))
}

/// Prints `value` in a machine-readable format. [`Format::Table`] falls back to JSON.
pub fn structured(format: Format, value: &impl serde::Serialize) -> Result<()> {
    text(&serialize(format, value)?)
}

/// Returns the text that [`structured`] prints.
pub fn serialize(format: Format, value: &impl serde::Serialize) -> Result<String> {
    match format {
        Format::Yaml => {
            // Folded lines would break scripts that search the output.
            let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
            serde_saphyr::to_string_with_options(value, options)
                .context("cannot format the output as YAML")
        }
        Format::Json | Format::Table => {
            let json = serde_json::to_string_pretty(value);
            Ok(json.context("cannot format the output as JSON")? + "\n")
        }
    }
}

/// Prints a borderless table in the style of `docker ps` and `kubectl get`.
pub fn table(header: &[&str], rows: Vec<Vec<String>>) -> Result<()> {
    text(&render_table(header, rows))
}

/// Returns the text that [`table`] prints.
pub fn render_table(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|name| name.to_uppercase()));
    table.add_rows(rows.iter().map(|row| row.iter().map(|cell| escape_line(cell))));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let lines: Vec<String> = table.lines().map(|line| line.trim_end().to_owned()).collect();
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_no_borders_or_trailing_spaces() {
        let rows = vec![vec!["h1".to_owned(), "connected".to_owned()]];
        assert_eq!(render_table(&["name", "state"], rows), "NAME  STATE\nh1    connected\n");
    }

    #[test]
    fn table_cells_escape_newlines_and_control_characters() {
        let rows = vec![vec!["a\nb\x1b[2J".to_owned()]];
        assert_eq!(render_table(&["name"], rows), "NAME\na\\nb\\u001b[2J\n");
    }
}
