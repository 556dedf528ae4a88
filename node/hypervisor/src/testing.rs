//! Test support.

use berth_model::container::NetworkMode;
use berth_model::{Bytes, ContainerSpec, Demand, ImageId, MilliCpus};

/// Returns the spec of a container VM whose simulated guest runs `script`.
pub fn scripted(script: &str) -> ContainerSpec {
    ContainerSpec {
        image: ImageId::from_bytes([1; 32]),
        image_reference: "scripted:latest".to_owned(),
        entrypoint: vec![],
        command: vec!["sh".to_owned(), "-c".to_owned(), script.to_owned()],
        environment: vec![],
        working_directory: String::new(),
        user: String::new(),
        hostname: "guest".to_owned(),
        domain_name: String::new(),
        tty: false,
        open_stdin: true,
        stdin_once: false,
        stop_signal: 15,
        stop_timeout_seconds: None,
        demand: Demand {
            cpu: MilliCpus(1000),
            memory: Bytes::mib(64),
            disk: Bytes::gib(1),
            ..Demand::default()
        },
        network: NetworkMode::None,
        auto_remove: false,
        volumes: vec![],
        exposed_ports: vec![],
        extra_hosts: vec![],
        dns: vec![],
        dns_search: vec![],
        shm_size: Bytes::mib(64),
        labels: Default::default(),
        confinement: None,
        restart: Default::default(),
        health: None,
        log: Default::default(),
        docker_request: String::new(),
    }
}
