//! `docker top`: processes in the columns that `ps` would show.
//!
//! Docker Engine runs its host's `ps`. An image need not contain `ps`, so this module interprets
//! the common arguments itself and refuses other arguments by name.

use crate::{Invalid, time};
use berth_model::container::guest_operation::ProcessInfo;
use berth_model::{Bytes, Timestamp};
use serde_json::{Value, json};

/// Values that some `ps` columns need in addition to the process's own data.
#[derive(Clone, Copy, Debug)]
pub struct ColumnContext {
    pub now: Timestamp,
    /// Memory size of the container VM.
    pub memory: Bytes,
}

/// A `ps` column: its `ps -o` names, its title and its formatter.
struct Column(&'static [&'static str], &'static str, fn(&ProcessInfo, ColumnContext) -> String);

/// Maximum number of `ps` columns in one `docker top` request. Bounds the response size, which is
/// columns times processes.
const COLUMNS_MAX: usize = 64;

const COLUMNS: &[Column] = &[
    Column(&["uid"], "UID", |process, _| process.uid.to_string()),
    Column(&["user", "euser", "uname"], "USER", |process, _| process.user.clone()),
    Column(&["pid"], "PID", |process, _| process.pid.to_string()),
    Column(&["ppid"], "PPID", |process, _| process.parent.to_string()),
    Column(&["c"], "C", |process, _| (cpu_permille(process) / 10).to_string()),
    Column(&["pcpu", "%cpu"], "%CPU", |process, _| tenths(cpu_permille(process))),
    Column(&["pmem", "%mem"], "%MEM", |process, around| {
        tenths(process.resident.0.saturating_mul(1000) / around.memory.0.max(1))
    }),
    Column(&["vsz", "vsize"], "VSZ", |process, _| (process.size.0 >> 10).to_string()),
    Column(&["rss", "rssize"], "RSS", |process, _| (process.resident.0 >> 10).to_string()),
    Column(&["tty", "tt", "tname"], "TTY", |process, _| match process.terminal.as_str() {
        "" => "?".to_owned(),
        terminal => terminal.to_owned(),
    }),
    Column(&["stat", "s", "state"], "STAT", |process, _| process.state.to_string()),
    Column(&["stime", "start", "start_time"], "STIME", started),
    Column(&["time", "cputime"], "TIME", |process, _| clock(process.cpu_ns)),
    Column(&["etime"], "ELAPSED", |process, _| clock(process.age_ns)),
    Column(&["ni", "nice"], "NI", |process, _| process.nice.to_string()),
    Column(&["comm", "ucmd", "ucomm"], "COMMAND", |process, _| process.name.clone()),
    Column(&["cmd", "args", "command"], "CMD", |process, _| process.command.clone()),
];

/// Renders the response to `GET /containers/{id}/top`.
pub fn show(
    arguments: &str,
    processes: &[ProcessInfo],
    context: ColumnContext,
) -> Result<Value, Invalid> {
    let columns = columns(arguments)?;
    let titles: Vec<&str> = columns.iter().map(|(title, _)| *title).collect();
    let rows: Vec<Vec<String>> = processes
        .iter()
        .map(|process| columns.iter().map(|(_, column)| (column.2)(process, context)).collect())
        .collect();
    Ok(json!({"Titles": titles, "Processes": rows}))
}

fn columns(arguments: &str) -> Result<Vec<(&'static str, &'static Column)>, Invalid> {
    let arguments = arguments.trim();
    // Ignore the `w` (wide) option, because output is never truncated.
    match arguments.replace('w', "").as_str() {
        "" | "-ef" | "-e -f" | "-f" => {
            let names = ["user", "pid", "ppid", "c", "stime", "tty", "time", "cmd"];
            let mut columns = named(&names)?;
            // Like `ps -ef`, show user names under the title `UID`.
            columns[0].0 = "UID";
            return Ok(columns);
        }
        "aux" | "-aux" | "axu" | "u" => {
            let mut columns = named(&[
                "user", "pid", "%cpu", "%mem", "vsz", "rss", "tty", "stat", "start", "time",
                "command",
            ])?;
            columns[8].0 = "START";
            columns[10].0 = "COMMAND";
            return Ok(columns);
        }
        _ => {}
    }
    let listed = ["-eo", "-o", "-axo", "axo", "-e -o", "o"].iter().find_map(|option| {
        let rest = arguments.strip_prefix(option)?;
        // After a `ps` option that starts with a dash, the column list needs no separator, as in
        // `-opid`.
        let is_separated = rest.starts_with(|c: char| c.is_whitespace() || c == '=');
        (is_separated || option.starts_with('-') && !rest.is_empty()).then(|| rest.trim())
    });
    let Some(listed) = listed else {
        return Err(Invalid::bad(format!(
            "ps arguments {arguments:?} are not supported; use -ef, aux, or -o with a list of \
             columns"
        )));
    };
    let names = listed.split([',', ' ']).filter(|name| !name.is_empty());
    let names: Vec<&str> = names.take(COLUMNS_MAX + 1).collect();
    if names.len() > COLUMNS_MAX {
        return Err(Invalid::bad(format!("ps can show at most {COLUMNS_MAX} columns")));
    }
    named(&names)
}

fn named(names: &[&str]) -> Result<Vec<(&'static str, &'static Column)>, Invalid> {
    let find = |name: &&str| {
        let found = COLUMNS.iter().find(|column| column.0.contains(&name.to_lowercase().as_str()));
        found.map(|column| (column.1, column)).ok_or_else(|| {
            let known: Vec<&str> = COLUMNS.iter().map(|column| column.0[0]).collect();
            Invalid::bad(format!(
                "unknown ps column {name:?}; supported columns: {}",
                known.join(", ")
            ))
        })
    };
    names.iter().map(find).collect()
}

fn cpu_permille(process: &ProcessInfo) -> u64 {
    process.cpu_ns.saturating_mul(1000) / process.age_ns.max(1)
}

fn tenths(permille: u64) -> String {
    format!("{}.{}", permille / 10, permille % 10)
}

fn clock(ns: u64) -> String {
    let seconds = ns / 1_000_000_000;
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Formats the process's start time as `HH:MM` in UTC.
fn started(process: &ProcessInfo, context: ColumnContext) -> String {
    let started = Timestamp(context.now.0.saturating_sub(process.age_ns / 1_000_000));
    let rendered = time::show(started);
    rendered.get(11..16).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(arguments: &str) -> Result<String, String> {
        let process = ProcessInfo {
            pid: 7,
            parent: 1,
            uid: 1000,
            user: "app".into(),
            cpu_ns: 2_500_000_000,
            age_ns: 10_000_000_000,
            terminal: "pts/0".into(),
            state: 'S',
            nice: 0,
            resident: Bytes::mib(1),
            size: Bytes::mib(4),
            name: "sh".into(),
            command: "sh -c x".into(),
        };
        let context = ColumnContext { now: Timestamp(1_700_000_000_000), memory: Bytes::mib(100) };
        let rendered =
            show(arguments, &[process], context).map_err(|invalid| invalid.to_string())?;
        Ok(format!("{} {}", rendered["Titles"], rendered["Processes"][0]))
    }

    #[test]
    fn common_ps_arguments_are_supported() {
        assert_eq!(
            check("").unwrap(),
            r#"["UID","PID","PPID","C","STIME","TTY","TIME","CMD"] ["app","7","1","25","22:13","pts/0","00:00:02","sh -c x"]"#
        );
        assert_eq!(
            check("aux").unwrap(),
            r#"["USER","PID","%CPU","%MEM","VSZ","RSS","TTY","STAT","START","TIME","COMMAND"] ["app","7","25.0","1.0","4096","1024","pts/0","S","22:13","00:00:02","sh -c x"]"#
        );
        assert_eq!(check("-o pid,comm").unwrap(), r#"["PID","COMMAND"] ["7","sh"]"#);
        assert_eq!(check("-eopid,user").unwrap(), r#"["PID","USER"] ["7","app"]"#);
        assert!(check("-o frob").unwrap_err().contains("frob"));
        let many = |count| check(&format!("-o {}", "pid,".repeat(count)));
        assert!(many(COLUMNS_MAX).is_ok());
        assert!(many(COLUMNS_MAX + 1).unwrap_err().contains("at most"));
        assert!(check("--forest").unwrap_err().contains("--forest"));
    }
}
