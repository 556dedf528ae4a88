//! Live migration tests with two hypervisors and one datastore. The test relays the handover
//! messages in place of the streams between nodes.

use super::volumes::mount;
use super::*;
use berth_model::Incarnation;
use berth_model::container::disk_limits::DiskLimits;
use berth_model::handover::Handover;
use berth_model::migration::{MigrationCost, MigrationNumber, MigrationOrder};
use berth_node::vm::migration::{
    ChannelEnd, MigrationChannels, MigrationDirective, MigrationRole, MigrationSide,
};

/// The source or target of a migration: a host and the VM instance on it.
struct Side {
    host: Host,
    settings: VmSettings,
    run: Option<VmHandle>,
}

struct Pair {
    source: Side,
    target: Side,
    channels: MigrationChannels,
    order: MigrationOrder,
}

impl Pair {
    /// Starts the VM on `host`, which becomes the source.
    async fn new(mut host: Host, settings: VmSettings) -> Pair {
        let other = Host::new().await;
        let run = Some(host.start(&settings));
        host.started().await;
        let run_directory = other.settings(1, &[]).run_directory;
        let target_settings = VmSettings { run_directory, ..settings.clone() };
        let order = MigrationOrder {
            number: MigrationNumber { incarnation: Incarnation(0), count: 0 },
            from: HostId::from_bytes([1; 16]),
            to: HostId::from_bytes([2; 16]),
            address: String::new(),
            bandwidth: None,
            seconds: 100,
            cancelled: false,
            copies: Default::default(),
        };
        let (source, target) = (
            Side { host, settings, run },
            Side { host: other, settings: target_settings, run: None },
        );
        Pair { source, target, channels: MigrationChannels::default(), order }
    }

    fn run(&self) -> &VmHandle {
        self.source.run.as_ref().unwrap()
    }

    fn migration(&self, side: MigrationSide) -> MigrationDirective {
        let part = MigrationRole { side, order: self.order.clone() };
        MigrationDirective { part, passages: self.channels.clone(), twins: Vec::new() }
    }

    /// Starts a migration, and returns the source's and the target's ends of the channel for
    /// handover messages.
    async fn begin(&mut self, bandwidth: Option<Bytes>) -> [ChannelEnd; 2] {
        self.order.number.count += 1;
        (self.order.bandwidth, self.order.cancelled) = (bandwidth, false);
        self.run().migrate(Some(self.migration(MigrationSide::Source)));
        let Side { host, settings, .. } = &self.target;
        let (hypervisor, networks) = (host.hypervisor.clone(), host.networks.clone());
        let (migration, bases) = (self.migration(MigrationSide::Target), Default::default());
        let (facts, metrics) = (host.fact_sender.clone(), host.metrics.clone());
        let run =
            vm::receive(settings.clone(), migration, bases, hypervisor, networks, facts, metrics);
        self.target.run = Some(run);
        let take = async |side| {
            let taken = self.channels.take(|channel| channel.part.side == side);
            tokio::time::timeout(TIMEOUT, taken)
                .await
                .expect("the migration starts in time")
                .conduit
        };
        [take(MigrationSide::Source).await, take(MigrationSide::Target).await]
    }

    async fn migrate(&mut self) -> MigrationCost {
        let mut ends = self.begin(None).await;
        relay(&mut ends, |_| false).await;
        drop(ends);
        self.moved().await
    }

    /// Waits for the migration to complete, then swaps source and target.
    async fn moved(&mut self) -> MigrationCost {
        let facts = [self.source.host.fact().await, self.target.host.fact().await];
        let [Fact::VmMoved { .. }, Fact::VmMoved { cost, .. }] = facts else { panic!("{facts:?}") };
        self.target.host.started().await;
        self.source.assert_cleaned_up().await;
        std::mem::swap(&mut self.source, &mut self.target);
        cost
    }

    /// Waits for the migration to fail, and returns the reason that the source reports.
    async fn stayed(&mut self) -> String {
        let facts = [self.source.host.fact().await, self.target.host.fact().await];
        let [Fact::VmStayed { reason, .. }, Fact::VmStayed { .. }] = &facts else {
            panic!("{facts:?}")
        };
        self.target.assert_cleaned_up().await;
        reason.clone()
    }

    /// Asserts that the guest's script still echoes a line of input.
    async fn check_echo(&self, word: &str) {
        let directory = &self.source.settings.directory;
        let mut reader = Reader::open(directory, Epoch(1), OutputFrom::Now).await.unwrap();
        self.run().write_stdin(format!("{word}\n").into()).await.unwrap();
        read_until(&mut reader, OutputStream::Stdout, &format!("got {word}\n")).await;
    }

    async fn end(&mut self) -> String {
        let run = self.run().clone();
        run.close_stdin().await.unwrap();
        assert_eq!(self.source.host.ended(&run).await.code, 0);
        assert!(self.target.host.facts.try_recv().is_err());
        full_output(&self.source.settings).await
    }
}

impl Side {
    async fn assert_cleaned_up(&mut self) {
        let run = self.run.take().unwrap();
        let mut phase = run.phase();
        let ended = phase.wait_for(|phase| *phase == vm::VmPhase::Ended);
        tokio::time::timeout(TIMEOUT, ended).await.expect("the run ends in time").unwrap();
        assert!(!self.settings.run_directory.exists());
        assert!(!berth_node::output::exit_path(&self.settings.directory, Epoch(1)).exists());
    }

    /// Simulates a crash of this side's node.
    async fn kill_node(&mut self) {
        let mut phase = self.run.take().unwrap().phase();
        while phase.changed().await.is_ok() {}
    }

    fn adopt(&mut self) {
        self.run = Some(self.host.adopt(&self.settings));
    }
}

/// Relays handover messages until a channel closes or a message matches `stop_at`. That message is
/// not delivered.
async fn relay([source, target]: &mut [ChannelEnd; 2], stop_at: impl Fn(&Handover) -> bool) {
    let one_way = async |from: &mut mpsc::Receiver<Handover>, to: &mpsc::Sender<Handover>| {
        while let Some(message) = from.recv().await.filter(|message| !stop_at(message)) {
            drop(to.send(message).await);
        }
    };
    tokio::select! {
        () = one_way(&mut source.receiver, &target.sender) => {}
        () = one_way(&mut target.receiver, &source.sender) => {}
        () = tokio::time::sleep(TIMEOUT) => panic!("the migration timed out"),
    }
}

const ECHO: &str = "while read line; do echo $line >> /data/lines; echo got $line; done";

async fn echoing(host: Host, script: &str) -> Pair {
    let mut settings = host.settings(1, &["sh", "-c", script]);
    mount(&mut settings, "/data", &host.volume(1));
    Pair::new(host, settings).await
}

/// Migrates the VM back and forth while it continuously writes output and reads input.
async fn check_round_trip(host: Host) {
    let script = format!(
        "(n=0; until [ -e /over ]; do n=$((n+1)); echo $n >&2; done) & {ECHO}; \
         touch /over; wait; echo kept $(wc -l < /data/lines)"
    );
    let mut pair = echoing(host, &script).await;
    // Close the source host's pool of spare VMs, which the rest of the test does not need.
    pair.source.host.hypervisor.close().await;
    let mut lines_sent = 0;
    for _ in 0..3 {
        let run = pair.run().clone();
        let write = async {
            while run.write_stdin(format!("line-{lines_sent}\n").into()).await.is_ok() {
                lines_sent += 1;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::join!(pair.migrate(), write);
    }
    let directory = pair.source.settings.directory.clone();
    pair.end().await;
    let mut reader = Reader::open(&directory, Epoch(1), OutputFrom::Start).await.unwrap();
    let (mut out, mut err) = (Vec::new(), Vec::new());
    while let Some(piece) = reader.next().await {
        let piece = piece.unwrap();
        if piece.stream == OutputStream::Stdout { &mut out } else { &mut err }.extend(piece.data);
    }
    let lines: String = (0..lines_sent).map(|number| format!("got line-{number}\n")).collect();
    assert_eq!(String::from_utf8(out).unwrap(), format!("{lines}kept {lines_sent}\n"));
    let counted = String::from_utf8(err).unwrap();
    assert!(counted.lines().count() > 10);
    assert!(counted.lines().zip(1..).all(|(line, number): (_, u64)| line == number.to_string()));
}

#[actix_rt::test]
async fn cold_booted_vm_migrates_back_and_forth_without_losing_io() {
    check_round_trip(Host::new().await).await;
}

#[actix_rt::test]
async fn clone_migrates_back_and_forth_without_losing_io() {
    check_round_trip(clones::host().await).await;
}

#[actix_rt::test]
async fn exactly_one_vm_survives_each_migration_failure() {
    let mut pair = echoing(Host::new().await, ECHO).await;
    let slow = Some(Bytes::mib(1));
    let is_under_way = |message: &Handover| matches!(message, Handover::Took(100_000..));

    let mut ends = pair.begin(slow).await;
    relay(&mut ends, is_under_way).await;
    pair.order.cancelled = true;
    pair.run().migrate(Some(pair.migration(MigrationSide::Source)));
    relay(&mut ends, |_| false).await;
    assert_eq!(pair.stayed().await, "the migration was cancelled");
    pair.check_echo("cancelled").await;

    let mut ends = pair.begin(slow).await;
    relay(&mut ends, is_under_way).await;
    let pid = hypervisor_of(&pair.target.settings).to_string();
    assert!(Command::new("kill").args(["-9", &pid]).status().unwrap().success());
    relay(&mut ends, |_| false).await;
    assert!(pair.stayed().await.starts_with("the target VM stopped"));
    pair.check_echo("killed").await;

    // Crash both nodes just before the handover: the source VM is paused and has released its
    // disks, and the target has the full VM state but has not received the source's
    // `Handover::Whole` message.
    let mut ends = pair.begin(None).await;
    relay(&mut ends, |message| matches!(message, Handover::Whole { .. })).await;
    pair.source.kill_node().await;
    pair.target.kill_node().await;
    pair.target.adopt();
    pair.source.adopt();
    pair.stayed().await;
    pair.source.host.started().await;
    pair.check_echo("restarted").await;

    // Crash the source node after the VM has resumed on the target, but before the target's
    // confirmation arrives.
    let mut ends = pair.begin(None).await;
    relay(&mut ends, |message| *message == Handover::WentOn).await;
    pair.source.kill_node().await;
    pair.source.adopt();
    pair.moved().await;
    pair.check_echo("moved").await;
    assert_eq!(pair.end().await, "got cancelled\ngot killed\ngot restarted\ngot moved\n");
}

/// The downtime limit is generous, because berth's downtime goal assumes an idle host, and other
/// tests run on this machine concurrently.
#[actix_rt::test]
async fn idle_guest_migrates_with_short_downtime() {
    let host = Host::new().await;
    let mut settings = host.settings(1, &["cat"]);
    Arc::make_mut(&mut settings.order.spec).demand.machine_memory = Some(Bytes::mib(256));
    assert_eq!(settings.plan().memory, Bytes::mib(256));
    let mut pair = Pair::new(host, settings).await;
    let mut costs = Vec::new();
    for _ in 0..9 {
        costs.push(pair.migrate().await);
    }
    pair.end().await;
    costs.sort_by_key(|cost| cost.downtime_ms);
    assert!(costs[4].downtime_ms < 500, "{costs:?}");
}

/// Each line of input writes 3 MiB to the delta disk and to a volume at once, and then reads them.
#[actix_rt::test]
async fn disk_limits_hold_across_disks_after_a_migration_and_bound_the_write_cache() {
    let script = "both() { for file in /file /data/file; do eval \"dd bs=64k count=48 $1\" & done; wait; }; \
        while read line; do \
            case $line in \
                write) both 'if=/dev/zero of=$file oflag=direct';; \
                read) both 'if=$file of=/dev/null iflag=direct';; \
            esac 2>/dev/null; echo got $line; \
        done; head -c 12m /dev/zero > /data/cached; echo dirty $(awk '/^Dirty/ {print $2}' /proc/meminfo)";
    let host = clones::host().await;
    let mut settings = host.settings(1, &["sh", "-c", script]);
    mount(&mut settings, "/data", &host.volume(1));
    let limits = DiskLimits::from_rates([Some(3 << 20), Some(3 << 20), None, None]);
    Arc::make_mut(&mut settings.order.spec).limit_disks(limits);
    let mut pair = Pair::new(host, settings).await;
    pair.source.host.hypervisor.close().await;
    for is_migrated in [false, true] {
        if is_migrated {
            pair.migrate().await;
        }
        for operation in ["write", "read"] {
            let started = tokio::time::Instant::now();
            pair.check_echo(operation).await;
            // 6 MiB take two seconds, less QEMU's burst. A slow machine only takes longer.
            assert!(started.elapsed() > Duration::from_millis(1700), "{operation} {is_migrated}");
        }
    }
    let output = pair.end().await;
    let dirty_kib: u64 = output.trim().rsplit(' ').next().unwrap().parse().unwrap();
    assert!(dirty_kib <= 7 << 10, "{output}");
}
