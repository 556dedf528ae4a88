//! Limits on the values in `/v1` requests. The schema attributes of the JSON types refer to these
//! limits, the OpenAPI document shows them, and the API enforces them.

use schemars::{Schema, SchemaGenerator, json_schema};

/// Pattern for object names: letters, digits, `_`, `.` and `-`, starting with a letter or digit.
pub const NAME: &str = "^[A-Za-z0-9][A-Za-z0-9_.-]*$";
pub const NAME_MAX: u32 = 255;
/// Pattern for the ID in a certificate's subject.
pub const CERTIFIED: &str = "^[A-Za-z0-9_.-]+$";
pub const CERTIFIED_MAX: u32 = 128;
/// The holder of a token that a tenant has created ends in `@ENDPOINT`.
pub const HOLDER: &str = "^[A-Za-z0-9_.@-]+$";
pub const DNS_NAME: &str = "^[A-Za-z0-9][A-Za-z0-9.-]*$";
/// Pattern for container VM names. As in the Docker API, a name has at least two characters.
pub const CONTAINER_NAME: &str = "^[A-Za-z0-9][A-Za-z0-9_.-]+$";
/// Pattern for label names. It excludes `=`, which ends the name in a filter.
pub const LABEL: &str = r"^[A-Za-z0-9_][A-Za-z0-9_./:@\[\]-]*$";
pub const LABEL_MAX: u32 = 255;
pub const LABEL_VALUE_MAX: u32 = 2048;
pub const LABELS_MAX: u32 = 128;
/// Maximum number of label conditions (terms) in one placement demand or rule selector.
/// `VALUES_MAX` limits the number of values in one condition.
pub const TERMS_MAX: u32 = 16;
pub const VALUES_MAX: u32 = 64;
/// Maximum length in characters of a label value in a placement constraint. The rules of a
/// service select its ID, which has this length. The fleet also limits a value to 255 bytes.
pub const TERM_VALUE_MAX: u32 = 64;
/// Pattern for an image reference or ID.
pub const IMAGE: &str = "^(sha256:[0-9a-f]{1,64}|[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*(:[0-9]{1,5})?\
                         (/[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*)*(:[A-Za-z0-9_][A-Za-z0-9._-]{0,127})?\
                         (@sha256:[0-9a-f]{64})?)$";
pub const IMAGE_MAX: u32 = 512;
/// Pattern for a command argument: any string without a NUL, at which the kernel would truncate it.
/// The group keeps Schemathesis from merging [`ARGUMENT_MAX`] into the pattern as a repetition
/// count, which takes seconds to compile.
pub const WORD: &str = "^([^\\u0000]+)?$";
/// Maximum length of the value of a volume's label.
pub const WORD_MAX: u32 = 8192;
/// Maximum length of an argument or environment variable. With its NUL, that is Linux's 128 KiB.
pub const ARGUMENT_MAX: u32 = (128 << 10) - 1;
/// Maximum size in bytes of a request that creates a container, in both APIs. The command that is
/// built from it must fit in one Raft log entry.
pub const CREATE_BYTES_MAX: usize = 768 << 10;
/// Maximum size in bytes of an exec's settings, in both APIs. A node stores thousands of execs.
pub const EXEC_BYTES_MAX: usize = 128 << 10;
/// Maximum length of each of stdin, stdout and stderr in an exec without a WebSocket.
pub const EXEC_OUTPUT_MAX: usize = 1 << 20;
/// Maximum size in bytes of an archive that is copied into a container, in both APIs.
pub const ARCHIVE_BYTES_MAX: u64 = 1 << 40;
/// Maximum number of arguments or environment variables. No request within [`CREATE_BYTES_MAX`]
/// has more.
pub const WORDS_MAX: u32 = 1 << 18;
/// Pattern for printable ASCII text.
pub const TEXT: &str = "^[ -~]+$";
/// Maximum length of the short lists in a container's settings, such as capabilities and aliases.
pub const LIST_MAX: u32 = 256;
pub const MOUNTS_MAX: u32 = 256;
pub const PORTS_MAX: u32 = 256;
/// Pattern for an exposed port or port range.
pub const EXPOSED_PORT: &str = "^[1-9][0-9]{0,4}(-[1-9][0-9]{0,4})?(/(tcp|udp|sctp))?$";
/// Pattern for a list of CPUs.
pub const CPUSET: &str = "^[0-9]+(-[0-9]+)?(,[0-9]+(-[0-9]+)?)*$";
/// Maximum of each time in a health check: 366 days.
pub const HEALTH_MS_MAX: u64 = 366 * 86_400_000;
/// Maximum length of a registry's password or token.
pub const SECRET_MAX: u32 = 16 << 10;
/// Pattern for an environment variable: `NAME=value`, or `NAME` to unset an image's variable.
pub const VARIABLE: &str = "^([^=\\u0000][^\\u0000]*)$";
pub const PATH: &str = "^/[^\\u0000]*$";
pub const PATH_MAX: u32 = 4096;
pub const USER: &str = "^[A-Za-z0-9_][A-Za-z0-9_.-]*(:[A-Za-z0-9_][A-Za-z0-9_.-]*)?$";
pub const HOST_NAME: &str = "^[A-Za-z0-9_][A-Za-z0-9_.-]*$";
pub const HOST_NAME_MAX: u32 = 63;
/// Pattern for a signal: a name with or without `SIG`, a number, or an offset from `RTMIN` or
/// `RTMAX`.
pub const SIGNAL: &str = "^((SIG)?(HUP|INT|QUIT|ILL|TRAP|ABRT|IOT|BUS|FPE|KILL|USR1|SEGV|USR2|PIPE|\
                          ALRM|TERM|STKFLT|CHLD|CLD|CONT|STOP|TSTP|TTIN|TTOU|URG|XCPU|XFSZ|VTALRM|\
                          PROF|WINCH|IO|POLL|PWR|SYS|RTMIN(\\+([0-9]|[12][0-9]|30))?|\
                          RTMAX(-([0-9]|[12][0-9]|30))?)|[1-9]|[1-5][0-9]|6[0-4])$";
/// Pattern for a rule's scope: `host`, `cluster`, `datastore`, or a fault domain level such as
/// `domain:rack`.
pub const SCOPE: &str = "^(host|cluster|datastore|domain:[A-Za-z0-9][A-Za-z0-9_.-]*)$";

/// Pattern for an IPv4 or IPv6 address with a port, such as `192.0.2.4:7121` or
/// `[2001:db8::4]:7121`. Every string that matches is a valid socket address.
pub const ADDRESS: &str = concat!(
    "^((25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9][0-9]?)",
    "(\\.(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])){3}|\\[(",
    "([0-9a-f]{1,4}:){7}[0-9a-f]{1,4}",
    "|([0-9a-f]{1,4}:){1,7}:",
    "|([0-9a-f]{1,4}:){1,6}:[0-9a-f]{1,4}",
    "|([0-9a-f]{1,4}:){1,5}(:[0-9a-f]{1,4}){1,2}",
    "|([0-9a-f]{1,4}:){1,4}(:[0-9a-f]{1,4}){1,3}",
    "|([0-9a-f]{1,4}:){1,3}(:[0-9a-f]{1,4}){1,4}",
    "|([0-9a-f]{1,4}:){1,2}(:[0-9a-f]{1,4}){1,5}",
    "|[0-9a-f]{1,4}:(:[0-9a-f]{1,4}){1,6}",
    "|:(:[0-9a-f]{1,4}){1,7})\\])",
    ":([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$",
);
/// Length of the longest string that matches `ADDRESS`.
pub const ADDRESS_MAX: u32 = 47;
/// Pattern for an IPv4 address. Every string that matches is a valid address.
pub const IPV4: &str = concat!(
    "^(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9][0-9]?)",
    "(\\.(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])){3}$",
);
pub const IPV4_MAX: u32 = 15;
/// Pattern for an IPv4 subnet with a prefix length from 8 to 30.
pub const SUBNET: &str = concat!(
    "^(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9][0-9]?)",
    "(\\.(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])){3}",
    "/([89]|[12][0-9]|30)$",
);
pub const SUBNET_MAX: u32 = 18;
/// Maximum number of DNS servers. Resolvers query at most three.
pub const DNS_MAX: u32 = 3;
/// Pattern for an NFS export: the server's IPv4 address, a path and options.
pub const EXPORT: &str = concat!(
    "^nfs://(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9][0-9]?)",
    "(\\.(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])){3}",
    "/[^\\u0000?#]*(\\?[a-z0-9.=&]*)?$",
);
pub const EXPORT_MAX: u32 = 1024;
/// Maximum length of the name of the datastore folder in which a volume store keeps its volumes.
/// The name otherwise follows the rules for object names.
pub const FOLDER_MAX: u32 = 64;
/// Pattern for a backup: `<volume name>/<backup name>`.
pub const BACKUP: &str = "^[A-Za-z0-9][A-Za-z0-9_.-]*/[A-Za-z0-9][A-Za-z0-9_.-]*$";
pub const BACKUP_MAX: u32 = 2 * NAME_MAX + 1;
/// Maximum interval of a volume snapshot or backup schedule: 366 days.
pub const EVERY_MINUTES_MAX: u32 = 366 * 24 * 60;
/// Pattern for a positive integer in a URL path.
pub const NUMBER: &str = "^[1-9][0-9]{0,17}$";
/// Bounds of a migration's bandwidth, in bytes per second: 1 MiB to 1 TiB.
pub const BANDWIDTH_MIN: u64 = 1 << 20;
pub const BANDWIDTH_MAX: u64 = 1 << 40;
pub const ISOLATION_ADDRESSES_MAX: u32 = 8;
/// The highest allowed replica ID.
pub const REPLICA_MAX: u64 = 1_000_000;
pub const HOST_ID: &str = "^host-[0-9a-f]{32}$";
/// Pattern for a token's ID and secret.
pub const CREDENTIAL: &str = "^berth-[0-9a-f]{32}-[0-9a-f]{64}$";
pub const SIGNING_REQUEST: &str = "^-----BEGIN CERTIFICATE REQUEST-----\\n([A-Za-z0-9+/=]{1,76}\\n)+\
                                   -----END CERTIFICATE REQUEST-----\\n?$";
/// Maximum number of machines that may join with one token.
pub const USES_MAX: u32 = 10_000;

/// Maximum CPU amount, in thousandths: 1,024 CPUs.
pub const CPU_MAX: u64 = 1_024_000;
pub const CPU_SUM_MAX: u64 = 1 << 40;
/// Docker's minimum memory limit for a container.
pub const MEMORY_MIN: u64 = 6 << 20;
/// Maximum memory size: 16 TiB.
pub const MEMORY_MAX: u64 = 1 << 44;
/// Minimum VM memory with which a guest boots.
pub const MACHINE_MEMORY_MIN: u64 = 64 << 20;
/// Minimum disk size that holds a journaling file system.
pub const DISK_MIN: u64 = 16 << 20;
/// Maximum disk size: 1 PiB.
pub const DISK_MAX: u64 = 1 << 50;
/// Maximum volume size: 16 TiB.
pub const VOLUME_MAX: u64 = crate::volume::SIZE_MAX.0;
/// Upper bound for an endpoint's total allocations, such as its memory or disk quota.
pub const SUM_MAX: u64 = 1 << 62;
pub const COUNT_MAX: u32 = 1_000_000;
pub const DISKS_MAX: u32 = 16;
pub const NETWORKS_MAX: u32 = 16;
pub const RESOURCES_MAX: u32 = 16;
pub const RESOURCE_MAX: u64 = 1_000_000_000;
/// Maximum number of placement requests in one batch or all-or-nothing gang.
pub const BATCH_MAX: u32 = 4096;
/// Maximum lifetime of a reservation, in seconds: ten years.
pub const HOLD_MAX: u64 = 10 * 366 * 86_400;
pub const HOSTS_MAX: u32 = 64;
/// Pattern for a host selector: names such as `h1,h2`, or conditions such as `zone=a,rack=r1,r2`.
pub const HOSTS: &str = "^[A-Za-z0-9_!][ -~]*$";
/// Maximum number of per-host reasons in the explanation of a refused placement.
pub const EXPLAIN_MAX: u32 = 1000;
/// Maximum number of additional identical VMs up to which a capacity query may count.
pub const CAPACITY_MAX: u64 = 1_000_000;

/// Schema of an object's labels.
pub fn labels(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": LABELS_MAX,
        "propertyNames": {"type": "string", "pattern": LABEL, "maxLength": LABEL_MAX},
        "additionalProperties": {"type": "string", "maxLength": LABEL_VALUE_MAX},
    })
}

/// Schema of the labels of objects that Docker creates, whose label names are unrestricted.
pub fn docker_labels(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": LABELS_MAX,
        "propertyNames": {"type": "string", "pattern": WORD, "maxLength": LABEL_MAX},
        "additionalProperties": {"type": "string", "maxLength": WORD_MAX},
    })
}

/// Schema of the labels that a host or datastore is required to have.
pub fn label_terms(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": TERMS_MAX,
        "propertyNames": {"type": "string", "pattern": LABEL, "maxLength": LABEL_MAX},
        "additionalProperties": {"type": "string", "maxLength": LABEL_VALUE_MAX},
    })
}

/// Schema of named countable resources.
pub fn resources(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": RESOURCES_MAX,
        "propertyNames": {"type": "string", "pattern": NAME, "maxLength": NAME_MAX},
        "additionalProperties": {
            "type": "integer", "format": "uint64", "minimum": 1, "maximum": RESOURCE_MAX,
        },
    })
}

/// Schema of a list of `min` to `max` object names.
fn names(min: u32, max: u32) -> Schema {
    json_schema!({
        "type": "array",
        "minItems": min,
        "maxItems": max,
        "items": {"type": "string", "pattern": NAME, "maxLength": NAME_MAX},
    })
}

pub fn some_hosts(_: &mut SchemaGenerator) -> Schema {
    names(1, HOSTS_MAX)
}

pub fn host_selectors(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "minItems": 1,
        "maxItems": HOSTS_MAX,
        "items": {"type": "string", "pattern": HOSTS, "maxLength": NAME_MAX},
    })
}

/// Schema of changes to labels, in which `null` removes a label.
pub fn label_changes(generator: &mut SchemaGenerator) -> Schema {
    let mut schema = labels(generator);
    let value = json_schema!({"type": ["string", "null"], "maxLength": LABEL_VALUE_MAX});
    schema.insert("additionalProperties".to_owned(), value.to_value());
    schema
}

pub fn any_names(_: &mut SchemaGenerator) -> Schema {
    names(0, HOSTS_MAX)
}

pub fn networks(_: &mut SchemaGenerator) -> Schema {
    names(0, NETWORKS_MAX)
}

/// Schema of a list of DNS server addresses.
pub fn dns(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": DNS_MAX,
        "items": {"type": "string", "pattern": IPV4, "maxLength": IPV4_MAX},
    })
}

pub fn isolation_addresses(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": ISOLATION_ADDRESSES_MAX,
        "items": {"type": "string", "pattern": ADDRESS, "maxLength": ADDRESS_MAX},
    })
}

fn words_of(pattern: &str) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": WORDS_MAX,
        "items": {"type": "string", "pattern": pattern, "maxLength": ARGUMENT_MAX},
    })
}

pub fn words(_: &mut SchemaGenerator) -> Schema {
    words_of(WORD)
}

/// Schema of a command line, which has at least the program.
pub fn command(_: &mut SchemaGenerator) -> Schema {
    let mut schema = words_of(WORD);
    schema.insert("minItems".to_owned(), 1.into());
    schema
}

pub fn variables(_: &mut SchemaGenerator) -> Schema {
    words_of(VARIABLE)
}

/// Schema of the list of label values in one condition of a rule's selector.
pub fn values(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "minItems": 1,
        "maxItems": VALUES_MAX,
        "items": {"type": "string", "maxLength": LABEL_MAX},
    })
}
