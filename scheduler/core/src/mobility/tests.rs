//! Tests of the migration planner, on a cell whose nodes carry out every order immediately.

mod balancing;
mod cell_plan;
mod rolling;

use super::*;
use crate::fleet::testing::*;
use berth_model::command::NewRule;
use berth_model::mobility::{Cause, Migration, MigrationBlocker, MigrationMode};
use berth_model::placement::rule::HostSelector;
use berth_model::{CommandBody, Rejection, RuleKind, RuleSpec, Scope, Strength};

const APART: RuleKind = RuleKind::Apart { scope: Scope::Host, unless_same: None };
const TOGETHER: RuleKind = RuleKind::Together { scope: Scope::Host };

struct World {
    cell: Cell,
    mover: Mover,
    usage: Usage,
    /// Live migrations to this host fail.
    broken: Option<u8>,
    /// Peak number of concurrent migrations.
    peak_migrations: usize,
}

impl World {
    /// Runs one container VM per `(host, labels)` pair, numbered from 1.
    fn new(hosts: u8, vms: &[(u8, &str)]) -> World {
        let mut cell = Cell::mobile(hosts);
        for (n, (host, labels)) in (1..).zip(vms) {
            cell.run_under(n, *host, labels);
        }
        cell.time += 60_000;
        World {
            cell,
            mover: Mover::default(),
            usage: Usage::default(),
            broken: None,
            peak_migrations: 0,
        }
    }

    fn apply(&mut self, body: CommandBody) {
        self.cell.apply(body).unwrap();
    }

    fn now(&self) -> Timestamp {
        Timestamp(self.cell.time)
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.cell.time += 1000;
            for proposal in self.mover.plan(&self.cell.fleet, &self.usage, self.now()) {
                self.cell.apply_as_system(proposal.command()).unwrap();
            }
            for command in self.mover.plan_storage(&self.cell.fleet, &self.usage, self.now()) {
                self.cell.apply_as_system(command).unwrap();
            }
            let open: Vec<Migration> = self.cell.fleet.migrations().cloned().collect();
            self.peak_migrations = self.peak_migrations.max(open.len());
            open.iter().for_each(|migration| self.settle(migration));
        }
    }

    fn settle(&mut self, migration: &Migration) {
        let Migration { container, from, to, epoch, manner: mode, .. } = *migration;
        let (n, from, to) = (container.as_bytes()[0], from.as_bytes()[0], to.as_bytes()[0]);
        match mode {
            MigrationMode::Live if self.broken == Some(to) => self.cell.stayed(n, from),
            MigrationMode::Live => self.cell.moved(n, to),
            MigrationMode::Cold => {
                self.cell.exited(n, from, epoch, 143);
                self.cell.started(n, to, epoch.next())
            }
        };
    }

    fn hosts(&self) -> Vec<u8> {
        self.cell
            .fleet
            .containers()
            .filter_map(|vm| self.cell.host_of(vm.id.as_bytes()[0]))
            .collect()
    }

    fn causes(&self) -> Vec<Cause> {
        self.cell.fleet.ended_migrations().map(|one| one.reason.cause).collect()
    }

    fn left(&self, host: u8) -> Vec<Leaving> {
        let status = drain_status(&self.cell.fleet, host_id(host), self.now()).unwrap();
        status.left.into_iter().map(|(_, leaving)| leaving).collect()
    }
}

fn drain(host: u8) -> CommandBody {
    CommandBody::DrainHost { host: host_id(host) }
}

fn maintenance(host: u8, maintenance: bool) -> CommandBody {
    CommandBody::SetMaintenance { host: host_id(host), maintenance }
}

fn prefer(labels: &str, host: u8) -> CommandBody {
    let within = HostSelector { names: [format!("host-{host}")].into(), ..HostSelector::default() };
    let CommandBody::CreateRule(new) = rule(9, labels, RuleKind::Hosts { within, not: false })
    else {
        unreachable!("a rule");
    };
    let spec = RuleSpec { strength: Strength::Preferred { weight: 10 }, ..new.spec.clone() };
    CommandBody::CreateRule(Box::new(NewRule { spec, ..*new }))
}

fn blocker(leaving: &Leaving) -> &MigrationBlocker {
    let Leaving::Held(Rejection::Immovable { why, .. }) = leaving else { panic!("{leaving:?}") };
    why
}

#[test]
fn drain_respects_migration_limits_with_ha_disarmed_and_maintenance_alone_moves_no_vm() {
    let mut world = World::new(3, &[(1, ""); 4]);
    world.cell.change_availability(|policy| policy.armed = false);
    world.apply(maintenance(1, true));
    world.advance(5);
    assert_eq!(world.causes(), []);
    world.apply(drain(1));
    assert!(world.left(1).iter().all(|leaving| matches!(leaving, Leaving::Next(_))));
    world.advance(2);
    assert_eq!(
        (world.hosts(), world.peak_migrations, world.left(1)),
        (vec![2, 3, 2, 3], 2, Vec::new())
    );
}

#[test]
fn hosts_that_are_drained_together_move_each_vm_once() {
    let mut world = World::new(5, &[(1, ""), (1, ""), (1, ""), (4, ""), (5, "")]);
    world.apply(CommandBody::DrainHosts { hosts: [1, 2, 3].map(host_id).into() });
    world.advance(5);
    assert_eq!(world.causes(), [Cause::Drain; 3]);
    assert!(world.hosts().iter().all(|host| *host > 3), "{:?}", world.hosts());
}

#[test]
fn drain_reports_blockers_and_resumes_when_capacity_frees() {
    let full = [(2, ""); 4];
    let mut world =
        World::new(2, &[&[(1, "berth.ha.move=never"), (1, ""), (1, "")], &full[..]].concat());
    world.apply(CommandBody::PauseContainer { id: vm_id(2), paused: true });
    world.apply(drain(1));
    world.advance(10);
    let left = world.left(1);
    assert_eq!(
        [blocker(&left[0]), blocker(&left[1])],
        [&MigrationBlocker::Never, &MigrationBlocker::Paused]
    );
    assert!(blocker(&left[2]).to_string().contains("1 refused by capacity"), "{left:?}");
    world.cell.exited(4, 2, berth_model::Epoch(1), 0);
    world.advance(40);
    assert_eq!(world.hosts()[..3], [1, 1, 2]);
}

#[test]
fn drain_migrates_cold_only_if_no_host_accepts_live_migration() {
    let mut world = World::new(2, &[(1, ""), (1, ""), (2, ""), (2, ""), (2, "")]);
    world.cell.host(3, storing(3, &[100]));
    world.apply(drain(1));
    world.advance(3);
    let manners: Vec<_> = world.cell.fleet.ended_migrations().map(|one| one.manner).collect();
    assert_eq!(
        (manners, &world.hosts()[..2]),
        (vec![MigrationMode::Live, MigrationMode::Cold], &[2, 3][..])
    );
    world.apply(prefer("", 1));
    world.apply(maintenance(1, false));
    world.advance(60);
    assert_eq!(world.hosts()[..2], [1, 3], "no VM is stopped to satisfy a preferred rule");
}

#[test]
fn failed_migration_backs_off_exponentially_and_tries_another_host() {
    let mut world = World::new(2, &[(1, "")]);
    world.broken = Some(2);
    world.apply(drain(1));
    world.advance(60);
    assert_eq!(
        world.causes().len(),
        3,
        "expected attempts immediately, after 10 s and after another 20 s"
    );
    assert!(matches!(&world.left(1)[0], Leaving::Failed { why, .. } if why == "the link broke"));
    world.cell.host(3, Cell::mobile_facts(3));
    // Simulate a leader change.
    world.mover = Mover::default();
    world.advance(5);
    assert_eq!(world.hosts(), [1]);
    world.advance(20);
    assert_eq!(world.hosts(), [3]);
}

#[test]
fn drained_vms_move_back_if_enabled_and_not_migrated_since() {
    for move_back in [false, true] {
        let mut world = World::new(3, &[(1, ""), (1, "berth.ha.move=cold"), (1, "")]);
        world.cell.change_availability(|policy| policy.move_back = move_back);
        world.apply(drain(1));
        world.advance(5);
        assert_eq!(world.hosts(), [2, 3, 2]);
        world.apply(migrate(&[(3, 3)], MigrationMode::Live));
        world.advance(1);
        world.apply(maintenance(1, false));
        world.advance(5);
        assert_eq!(world.hosts(), if move_back { [1, 1, 3] } else { [2, 3, 3] });
        assert_eq!(world.cell.fleet.homes().count(), 0);
    }
}

#[test]
fn violations_of_new_rules_are_repaired_with_few_moves_once_ha_is_armed() {
    let [a, b] = ["with=a", "with=b"];
    let vms = [(1, "with=a,far=x"), (3, a), (1, a), (1, "with=b,far=x"), (2, b), (1, b)];
    let mut world = World::new(3, &vms);
    world.cell.change_availability(|policy| policy.armed = false);
    world.apply(rule(1, a, TOGETHER));
    world.apply(rule(2, b, TOGETHER));
    world.apply(rule(3, "far=x", APART));
    world.advance(10);
    assert_eq!(world.causes(), []);
    world.cell.change_availability(|policy| policy.armed = true);
    world.advance(60);
    assert_eq!(
        (world.cell.fleet.broken_rules(), world.causes()),
        (Vec::new(), vec![Cause::Rule; 3])
    );
}

#[test]
fn anti_affinity_repair_moves_only_vms_that_reduce_violations() {
    let mut world = World::new(2, &[(1, "app=a"); 3]);
    world.apply(rule(1, "app=a", APART));
    world.advance(120);
    assert_eq!(world.hosts(), [2, 1, 1]);
}

#[test]
fn affinity_group_fails_back_once_preferred_host_is_stable() {
    let vms = [(2, "app=a,home=x"), (2, "app=a"), (2, "home=x,berth.ha.failback=false")];
    let mut world = World::new(3, &vms);
    world.apply(CommandBody::HostSilent { host: host_id(1) });
    world.apply(rule(1, "app=a", TOGETHER));
    world.apply(prefer("home=x", 1));
    world.advance(100);
    world.cell.host(1, Cell::mobile_facts(1));
    world.advance(9);
    assert_eq!(world.causes(), []);
    world.advance(11);
    assert_eq!((world.hosts(), world.causes()), (vec![1, 1, 2], vec![Cause::MoveBack; 2]));
}

#[test]
fn manual_migration_picks_best_host_and_moves_affine_vms_too() {
    let vms = [(1, "app=db,berth.ha.move=never"), (1, "app=web,berth.ha.move=cold"), (2, "")];
    let mut world = World::new(3, &vms);
    world.apply(rule(
        1,
        "app=web",
        RuleKind::Near { scope: Scope::Host, with: selector("app=db") },
    ));
    let plan_moves = |world: &World, n, to: Option<u8>, cold| {
        let moves = moves_for(&world.cell.fleet, vm_id(n), to.map(host_id), cold);
        let target_and_mode =
            |one: &berth_model::mobility::Move| (one.to.as_bytes()[0], one.manner);
        moves
            .map(|moves| moves.iter().map(target_and_mode).collect::<Vec<_>>())
            .map_err(|no| no.to_string())
    };
    assert_eq!(
        plan_moves(&world, 1, None, false),
        Ok(vec![(3, MigrationMode::Live), (3, MigrationMode::Cold)])
    );
    assert_eq!(plan_moves(&world, 2, Some(2), true), Ok(vec![(2, MigrationMode::Cold); 2]));
    let already_there = "container vm-3 cannot be moved: it is already on host-2";
    assert_eq!(plan_moves(&world, 3, Some(2), false), Err(already_there.to_owned()));
    world.apply(maintenance(1, true));
    world.apply(maintenance(3, true));
    assert!(plan_moves(&world, 3, None, false).unwrap_err().contains("2 refused by availability"));
}

#[test]
fn drain_moves_rack_affinity_group_to_another_rack_if_own_rack_is_full() {
    let mut world = World::new(4, &[(1, "app=a"), (2, "app=a")]);
    for (host, rack) in [(1, "a"), (2, "a"), (3, "b"), (4, "b")] {
        let mut facts = Cell::mobile_facts(host);
        facts.supply.domain = vec![("rack".to_owned(), rack.to_owned())];
        world.cell.host(host, facts);
    }
    world.apply(rule(1, "app=a", RuleKind::Together { scope: Scope::Domain("rack".to_owned()) }));
    world.apply(rule(2, "app=a", APART));
    world.cell.change_availability(|policy| policy.migration.per_cluster = 1);
    world.apply(drain(1));
    world.advance(2);
    assert_eq!((world.hosts(), world.peak_migrations), (vec![3, 4], 2));
}
