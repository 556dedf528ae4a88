//! Command-line arguments of `berth bench network`.

use berth_simulate::network::{Options, Pair};
use clap::value_parser;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Docker endpoint of the cell, which must have the image `qperf` [default: the endpoint that
    /// `docker` uses].
    #[arg(long, value_name = "HOST")]
    docker: Option<String>,
    /// Docker Engine to compare with, which must have the same image.
    #[arg(long, value_name = "HOST")]
    engine: Option<String>,
    /// Named pair of hosts, such as `switch=h1,h2`. Traffic is measured within a host and between
    /// the two. Repeat the flag to compare hosts with different `network_driver` settings.
    #[arg(long = "pair", value_name = "PAIR", value_parser = pair, default_value = "hosts=h1,h2")]
    pairs: Vec<Pair>,
    /// Address at which the local `qperf` connects to published ports.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    at: String,
    /// Address of the Docker Engine's published ports [default: the value of --at].
    #[arg(long, value_name = "ADDRESS")]
    engine_at: Option<String>,
    /// External machine that runs `qperf -lp 19765`. Without it, outbound traffic is not measured.
    #[arg(long, value_name = "ADDRESS")]
    outside: Option<String>,
    /// Number of networks to create and remove.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=10_000))]
    networks: u32,
    /// Duration of each of the four qperf tests, in seconds.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

impl Arguments {
    /// Returns the benchmark options and the `--json` flag.
    pub fn options(self) -> (Options, bool) {
        let Arguments { docker, engine, pairs, at, engine_at, outside, networks, seconds, json } =
            self;
        let engine_at = engine_at.unwrap_or_else(|| at.clone());
        (Options { docker, engine, pairs, at, engine_at, outside, networks, seconds }, json)
    }
}

fn pair(text: &str) -> Result<Pair, String> {
    let read = || {
        let (name, hosts) = text.split_once('=')?;
        let (near, far) = hosts.split_once(',')?;
        let is_valid = [name, near, far].iter().all(|part| !part.is_empty()) && !far.contains(',');
        is_valid.then(|| Pair { name: name.to_owned(), hosts: [near, far].map(str::to_owned) })
    };
    read().ok_or_else(|| format!("`{text}` is not a named host pair, such as switch=h1,h2"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_requires_name_and_two_hosts() {
        let hosts = ["h1", "h2"].map(str::to_owned);
        assert_eq!(pair("switch=h1,h2"), Ok(Pair { name: "switch".to_owned(), hosts }));
        for invalid in ["", "h1,h2", "=h1,h2", "a=h1", "a=h1,", "a=,h2", "a=h1,h2,h3"] {
            assert!(pair(invalid).is_err(), "{invalid}");
        }
    }
}
