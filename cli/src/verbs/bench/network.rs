//! What `berth bench network` can be told.

use berth_simulate::network::{Options, Pair};
use clap::value_parser;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Docker endpoint of the cell, with the image `qperf` [default: as `docker` has it].
    #[arg(long, value_name = "HOST")]
    docker: Option<String>,
    /// A Docker Engine to measure beside it, with the same image.
    #[arg(long, value_name = "HOST")]
    engine: Option<String>,
    /// Two hosts to measure within and between, under a name of your own: `switch=h1,h2`. May be
    /// given several times, as for hosts with another `network_driver`.
    #[arg(long = "pair", value_name = "PAIR", value_parser = pair, default_value = "hosts=h1,h2")]
    pairs: Vec<Pair>,
    /// Where published ports are asked, by the program `qperf` of this machine.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    at: String,
    /// The same of the Docker Engine, if it has a network of its own [default: as --at].
    #[arg(long, value_name = "ADDRESS")]
    engine_at: Option<String>,
    /// A machine beyond the hosts on which `qperf -lp 19765` runs; without it the way out is not
    /// measured.
    #[arg(long, value_name = "ADDRESS")]
    outside: Option<String>,
    /// So many networks are made and removed.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=10_000))]
    networks: u32,
    /// How long each of qperf's four tests runs, in seconds.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// One JSON object a line, for programs.
    #[arg(long)]
    json: bool,
}

impl Arguments {
    /// And whether programs read the answer.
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
        let is_whole = [name, near, far].iter().all(|part| !part.is_empty()) && !far.contains(',');
        is_whole.then(|| Pair { name: name.to_owned(), hosts: [near, far].map(str::to_owned) })
    };
    read().ok_or_else(|| format!("`{text}` is no pair: write a name and two hosts as switch=h1,h2"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_has_a_name_and_two_hosts() {
        let hosts = ["h1", "h2"].map(str::to_owned);
        assert_eq!(pair("switch=h1,h2"), Ok(Pair { name: "switch".to_owned(), hosts }));
        for wrong in ["", "h1,h2", "=h1,h2", "a=h1", "a=h1,", "a=,h2", "a=h1,h2,h3"] {
            assert!(pair(wrong).is_err(), "{wrong}");
        }
    }
}
