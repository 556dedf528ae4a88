//! The summary that `berth up` prints to stdout when the cell is ready, with commands to copy.

use super::cell_file::CellFile;
use berth_cli_base::tools;
use std::io::Write;
use std::path::Path;

pub fn print(state: &Path, cell: &CellFile, adopted: usize, has_images: bool) {
    // Ignore write errors: a closed stdout must not make `berth up` fail and stop the cell.
    let _ignored = std::io::stdout().write_all(text(state, cell, adopted, has_images).as_bytes());
}

fn text(state: &Path, cell: &CellFile, adopted: usize, has_images: bool) -> String {
    let mut docker = cell.addresses("docker");
    let mut api = cell.addresses("api");
    let first = docker.next().map_or_else(String::new, |address| format!("tcp://{address}"));
    let others: Vec<String> = docker.map(|address| format!("tcp://{address}")).collect();
    let first_api = api.next().map_or_else(String::new, |address| format!("http://{address}"));
    let other_apis: Vec<String> = api.map(|address| format!("http://{address}")).collect();
    let mut text = format!(
        "\n{} is up: {}, {}{}.\n\n",
        cell.name,
        count(other_apis.len() + 1, "scheduler"),
        count(cell.hosts.len(), "host"),
        if adopted > 0 { ", some of them adopted" } else { "" }
    );
    text.push_str(&format!("  export DOCKER_HOST={first}\n"));
    if !others.is_empty() {
        text.push_str(&format!("  # the same endpoint: {}\n", others.join(" ")));
    }
    text.push_str(&format!("  export BERTH_API={first_api}\n"));
    if !other_apis.is_empty() {
        text.push_str(&format!("  # the same API: {}\n", other_apis.join(" ")));
    }
    text.push_str(&format!(
        "  # all processes, addresses and logs: {}\n",
        CellFile::path(state).display()
    ));
    text.push_str("\nSet these variables in another terminal, then try:\n");
    if !has_images {
        text.push_str("  docker pull busybox    # or `docker load` an archive of `docker save`\n");
    }
    text.push_str(&format!(
        "  docker run --rm busybox uname -r\n\
         \x20 docker run -d -p 8080:80 busybox httpd -f -h /etc    # see localhost:8080/hosts\n\
         \x20 {0} get hosts\n\
         \x20 {0} ui    # the web console\n",
        program()
    ));
    text
}

/// Returns the command that runs this program: `berth` if that is on the search path, else the full
/// path.
fn program() -> String {
    match (tools::find("berth"), std::env::current_exe()) {
        (None, Ok(path)) => path.display().to_string(),
        (Some(_), _) | (None, Err(_)) => "berth".to_owned(),
    }
}

/// Formats a count with its noun: `1 host`, `3 hosts`.
pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_program_name_is_executable() {
        assert!(tools::find(&program()).is_some(), "{}", program());
    }
}
