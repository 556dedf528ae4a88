//! Sample fragments of create requests, in groups of alternatives. Any request with at most one
//! fragment from each group is valid.

use serde_json::{Value, json};

pub type Groups = Vec<Vec<Value>>;

/// Turns each member of `fields` into a group of alternative request fragments, one for each value
/// that the member lists.
pub fn each(fields: &Value, wrap: impl Fn(Value) -> Value) -> Groups {
    let group = |(name, values): (&String, &Value)| {
        values.as_array().unwrap().iter().map(|value| wrap(json!({name: value}))).collect()
    };
    fields.as_object().unwrap().iter().map(group).collect()
}

fn host(fields: Value) -> Value {
    json!({"HostConfig": fields})
}

/// Returns the sample fragments of container create requests. They need the networks `front`
/// (10.9.0.0/24) and `back`, and the container `other`.
pub fn containers() -> Groups {
    let config = json!({
        "Hostname": ["web"], "Domainname": ["example.test"], "User": ["1000:100"],
        "AttachStdin": [true], "AttachStdout": [true], "AttachStderr": [true],
        "Tty": [true], "OpenStdin": [true], "StdinOnce": [true], "ArgsEscaped": [true],
        "ExposedPorts": [{"80/tcp": {}, "53/udp": {}}],
        "Env": [["Z=1", "A=b=c", "EMPTY="], ["Z=1", "PATH=/bin", "UNSET"]],
        "Entrypoint": [["cat", "-"], []],
        "Healthcheck": [{"Test": ["NONE"]}, {
            "Test": ["CMD-SHELL", "true"], "Interval": 2_000_000_000, "Timeout": 1_000_000_000,
            "Retries": 4, "StartPeriod": 2_000_000_000, "StartInterval": 1_000_000_000,
        }],
        "Volumes": [{"/cache/": {}}], "WorkingDir": ["/srv"], "OnBuild": [["RUN true"]],
        "Labels": [{"app": "web", "empty": ""}], "StopSignal": ["SIGINT", "2"],
        "StopTimeout": [0, 10, -1], "Shell": [["/bin/bash", "-c"]],
    });
    let independent = json!({
        "CpuShares": [512, 1000], "CpusetCpus": ["0"], "CpusetMems": ["0"],
        "CpuCount": [2], "CpuPercent": [50], "MemoryReservation": [16 << 20],
        "MemorySwappiness": [0, 60], "Init": [true, false], "PidsLimit": [50],
        "Ulimits": [[{"Name": "nofile", "Soft": 1024, "Hard": 2048}]],
        "Binds": [["data:/data:ro"], ["data:/data", "logs:/logs:nocopy"]],
        "ContainerIDFile": ["/run/id"], "VolumeDriver": ["local"], "VolumesFrom": [["other:ro"]],
        "LogConfig": [{"Type": "json-file", "Config": {"max-size": "2m"}}, {"Type": "none", "Config": {}}],
        "Mounts": [
            [{"Type": "volume", "Source": "state", "Target": "/state", "VolumeOptions": {"NoCopy": true}}],
            [{"Type": "volume", "Source": "state", "Target": "/state", "VolumeOptions": {"Subpath": "a/b"}}],
            [{"Type": "tmpfs", "Target": "/scratch", "TmpfsOptions": {"SizeBytes": 1 << 20}}],
        ],
        "Devices": [[{"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/fuse", "CgroupPermissions": "rwm"}]],
        "DeviceCgroupRules": [["b 7:* rmw"]],
        "ConsoleSize": [[24, 80]], "Annotations": [{"a": "b"}],
        "CapAdd": [["NET_ADMIN", "CAP_SYS_TIME"]], "CapDrop": [["ALL"]],
        "Dns": [["192.0.2.53"]], "DnsOptions": [["ndots:2"]], "DnsSearch": [["example.test"]],
        "ExtraHosts": [["db:192.0.2.5", "host:host-gateway"]],
        "GroupAdd": [["audio", "77"]], "OomScoreAdj": [-500],
        "ReadonlyRootfs": [true], "SecurityOpt": [["no-new-privileges"]],
        "StorageOpt": [{"size": "1G"}], "Tmpfs": [{"/run": "size=1m"}], "ShmSize": [1 << 20],
        "Sysctls": [{"net.core.somaxconn": "1024"}], "Runtime": ["runc"], "Isolation": ["default"],
        "MaskedPaths": [[], ["/proc/kcore"]], "ReadonlyPaths": [[], ["/proc/sys"]],
    });

    let disk_limits = [json!({
        "BlkioDeviceReadBps": [{"Path": "/dev/sda", "Rate": 1 << 20}],
        "BlkioDeviceWriteBps": [{"Path": "/dev/sda", "Rate": 1 << 20}],
        "BlkioDeviceReadIOps": [{"Path": "/dev/sda", "Rate": 1000}],
        "BlkioDeviceWriteIOps": [{"Path": "/dev/sda", "Rate": 1000}],
    })];
    let memory = [
        json!({"Memory": 64 << 20}),
        json!({"Memory": 64 << 20, "MemorySwap": 64 << 20}),
        json!({"Memory": 64 << 20, "MemorySwap": -1}),
    ];
    let cpu = [
        json!({"NanoCpus": 1_000_000_000}),
        json!({"CpuQuota": 25_000, "CpuPeriod": 50_000}),
        json!({"CpuQuota": -1}),
        json!({"CpuPeriod": 50_000}),
    ];
    let on_exit = [
        json!({"AutoRemove": true}),
        json!({"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}}),
    ];
    let endpoints = json!({
        "front": {
            "IPAMConfig": {"IPv4Address": "10.9.0.77"}, "MacAddress": "02:00:00:00:00:07",
            "Aliases": ["web"], "Links": ["other:db"], "GwPriority": 5,
            "DriverOpts": {"berth.rate.out": "10M"},
        },
        "back": {},
    });
    let networks = vec![
        json!({"NetworkDisabled": true}),
        json!({"MacAddress": "02:00:00:00:00:08"}),
        host(json!({"NetworkMode": "none"})),
        host(json!({"Links": ["/other:/sample/db"]})),
        host(json!({
            "PublishAllPorts": true, "PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]},
        })),
        json!({"HostConfig": {"NetworkMode": "front"}, "NetworkingConfig": {"EndpointsConfig": endpoints}}),
    ];
    let mut groups = [each(&config, |field| field), each(&independent, host)].concat();
    groups.extend([
        disk_limits.map(host).into(),
        memory.map(host).into(),
        cpu.map(host).into(),
        on_exit.map(host).into(),
        // A privileged container masks no paths, so this fragment overrides the masked paths of
        // earlier fragments.
        vec![host(json!({"Privileged": true, "MaskedPaths": [], "ReadonlyPaths": []}))],
        networks,
    ]);
    groups
}

pub fn networks() -> Groups {
    let fields = json!({
        "Driver": ["bridge"], "Internal": [true], "Attachable": [true], "EnableIPv4": [true],
        "EnableIPv6": [true], "Labels": [{"app": "web"}], "Scope": ["local"],
        "Options": [{"com.docker.network.driver.mtu": "1300"}],
        "IPAM": [
            {"Config": [{"Subnet": "10.8.0.0/24", "IPRange": "10.8.0.0/24"}]},
            {"Config": [{"Subnet": "10.8.0.0/24"}, {"Subnet": "fd00:8::/64"}]},
            {"Config": [{
                "Subnet": "10.8.0.0/24", "IPRange": "10.8.0.128/25", "Gateway": "10.8.0.9",
                "AuxiliaryAddresses": {"router": "10.8.0.2"},
            }]},
        ],
    });
    each(&fields, |field| field)
}

pub fn volumes() -> Groups {
    let fields = json!({
        "Driver": ["local"], "Labels": [{"app": "db"}],
        "DriverOpts": [{"Capacity": "32MB"}, {"volumestore": "default"}],
    });
    each(&fields, |field| field)
}
