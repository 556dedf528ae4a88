//! Tests of the choice of backups, and of their targets.

use super::*;
use crate::controllers::testing::{Cell, ENDPOINT, store_id, volume_id};
use berth_model::volume_data::{BackupDetails, BackupOrigin, DataUse};
use berth_model::{Bytes, EndpointId};

/// A backup `volume/name` with uses as `project` or `project=path`. A project's directory is `/project`.
fn backup(path: &str, uses: &str, change: impl FnOnce(&mut BackupDetails)) -> CatalogEntry {
    let (volume, name) = path.split_once('/').unwrap();
    let used = |text: &str| {
        let (project, path) =
            text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b.to_owned())));
        DataUse {
            project: Some(project.to_owned()),
            checkout: path.as_ref().map(|_| format!("/{project}")),
            path,
        }
    };
    let uses = Vec::from_iter(uses.split(' ').map(used));
    let checkouts = uses.iter().cloned().filter_map(|it| it.project.zip(it.checkout)).collect();
    let origin = BackupOrigin { uses, checkouts, ..Default::default() };
    let mut record =
        Volume { id: volume_id(99), name: volume.to_owned(), ..Cell::new(1).volume().clone() };
    record.options.extend(origin.uses[0].path.clone().map(|it| (DIRECTORY_OPTION.to_owned(), it)));
    let mut details =
        BackupDetails { volume: record, origin, data: Bytes::ZERO, is_encrypted: false };
    change(&mut details);
    CatalogEntry {
        endpoint: ENDPOINT,
        volume: volume.to_owned(),
        name: name.to_owned(),
        details: Ok(details),
    }
}

fn plain(path: &str, uses: &str) -> CatalogEntry {
    backup(path, uses, |_| {})
}

/// Returns each target with its backup, or the error.
fn check(catalog: &[CatalogEntry], name: &str, change: impl FnOnce(&mut RestoreOptions)) -> String {
    let view = View { fleet: Cell::new(1).fleet.into(), endpoint: ENDPOINT, shows_builder: false };
    let mut options = RestoreOptions::default();
    change(&mut options);
    match (Request { view: &view, name: &name.parse().unwrap(), options: &options }).plan(catalog) {
        Ok(plan) => Vec::from_iter(
            plan.parts.iter().map(|(to, it)| format!("{}<{}", to.title(), it.backup.path())),
        )
        .join(" "),
        Err(error) => error.message,
    }
}

#[test]
fn project_gets_its_volumes_and_directories_at_its_new_path_and_nothing_of_others() {
    let catalog = [
        plain("db/n-1", "shop"),
        plain("db/m-2", "shop"),
        plain("posts/n-1", "blog"),
        plain("berth-files-1/n-1", "shop=/shop/data"),
        plain("berth-files/n-1", "blog=/blog/a shop=/shop/a shop=/shop/b shop=/srv/c"),
    ];
    assert_eq!(
        check(&catalog, "project:shop", |it| it.into = Some("/new".into())),
        "db<db/m-2 /new<berth-files/n-1 /new/data<berth-files-1/n-1 /srv/c<berth-files/n-1"
    );
    assert_eq!(check(&catalog, "/shop/a", |_| {}), "/shop/a<berth-files/n-1");
    assert_eq!(check(&catalog, "db", |it| it.backup = Some("n-1".into())), "db<db/n-1");
    assert_eq!(
        check(&catalog, "/x", |it| it.backup = Some("berth-files-1/n-1".into())),
        "/x<berth-files-1/n-1"
    );
    assert!(
        check(&catalog, "/x", |it| it.backup = Some("db/n-1".into())).contains("has no directory")
    );
    assert!(check(&catalog, "/shop/data/wal", |_| {}).contains("it is part of /shop/data"));
    assert!(
        check(&catalog, "db", |it| it.backup = Some("n-3".into())).starts_with("no backup n-3")
    );
}

#[test]
fn project_inside_the_directory_of_another_is_not_restored_with_it() {
    let catalog = [plain("berth-files/n-1", "shop=/shop/a blog=/shop/blog/a")];
    assert_eq!(check(&catalog, "project:shop", |_| {}), "/shop/a<berth-files/n-1");
}

#[test]
fn pod_and_project_of_one_name_are_restored_separately() {
    let label = (berth_model::pod::POD_LABEL.to_owned(), "shop".to_owned());
    let catalog = [
        backup("shop-data/n-1", "pod:shop", |it| it.volume.meta.labels.extend([label])),
        plain("db/n-1", "shop"),
    ];
    assert_eq!(check(&catalog, "project:shop", |_| {}), "db<db/n-1");
    assert_eq!(check(&catalog, "pod:shop", |_| {}), "shop-data<shop-data/n-1");
    assert!(check(&catalog[1..], "pod:shop", |_| {}).starts_with("no backup for pod:shop"));
}

#[test]
fn project_has_the_volumes_of_its_newest_backup_and_a_missing_one_needs_the_flag() {
    let members = [("shop".to_owned(), ["db", "logs"].map(str::to_owned).into())].into();
    let pod = (berth_model::pod::PROJECT_LABEL.to_owned(), "shop".to_owned());
    let catalog = [
        backup("shop-pod-data/n-1", "shop", |it| it.volume.meta.labels.extend([pod])),
        backup("db/n-2", "shop", |it| it.origin.members = members),
    ];
    assert!(
        check(&catalog, "project:shop", |_| {})
            .starts_with("volume logs of project shop has no readable backup")
    );
    assert_eq!(check(&catalog, "project:shop", |it| it.partial = true), "db<db/n-2");
}

#[test]
fn volume_that_was_removed_from_its_project_is_restored_unless_newer_data_has_its_place() {
    let members = [("shop".to_owned(), ["berth-files-1".to_owned()].into())].into();
    let with_peer = |it: &mut BackupDetails, peer: &str| {
        (it.origin.peers, it.origin.instant) = ([peer.to_owned()].into(), Some(1));
    };
    let catalog = [
        backup("db/n-1", "shop", |it| with_peer(it, "berth-files-1")),
        backup("0123/n-1", "shop", |it| it.volume.anonymous = true),
        plain("berth-files/n-1", "shop=/shop/data"),
        backup("berth-files-1/n-1", "shop=/shop/data", |it| with_peer(it, "db")),
        backup("berth-files-1/n-2", "shop=/shop/data", |it| it.origin.members = members),
    ];
    assert_eq!(check(&catalog, "project:shop", |_| {}), "db<db/n-1 /shop/data<berth-files-1/n-2");
}

#[test]
fn backup_of_a_removed_volume_replaces_a_later_one_of_its_name_only_if_it_is_named() {
    let mut cell = Cell::new(1);
    cell.wait_with_volume(1, true);
    cell.run(1, 1);
    let view = View { fleet: cell.fleet.into(), endpoint: ENDPOINT, shows_builder: false };
    let members = [("shop".to_owned(), ["db".to_owned()].into())].into();
    let catalog =
        [plain("data-1/n-1", "shop"), backup("db/n-2", "shop", |it| it.origin.members = members)];
    let (name, mut options) = (&"endpoint:default".parse().unwrap(), RestoreOptions::default());
    let refused = Request { view: &view, name, options: &options }.plan(&catalog).err().unwrap();
    assert!(refused.message.starts_with("data-1/n-1 would replace newer data"), "{refused}");
    options.backup = Some("n-1".into());
    assert_eq!(
        Request { view: &view, name, options: &options }.plan(&catalog).unwrap().parts.len(),
        1
    );
}

#[test]
fn restore_names_the_backup_of_an_earlier_volume_and_a_newer_one_without_the_project() {
    let catalog = [
        backup("db/n-1", "shop", |it| it.volume.id = volume_id(98)),
        plain("db/n-2", "shop"),
        backup("db/n-3", "shop", |it| it.origin = BackupOrigin::default()),
    ];
    let view = View { fleet: Cell::new(1).fleet.into(), endpoint: ENDPOINT, shows_builder: false };
    let (name, options) = (&"project:shop".parse().unwrap(), &RestoreOptions::default());
    let warnings = Request { view: &view, name, options }.plan(&catalog).unwrap().warnings;
    assert!(
        matches!(&warnings[..], [newer, earlier]
            if newer.starts_with("db/n-3 is newer than db/n-2") && earlier.ends_with("backup n-1")),
        "{warnings:?}"
    );
}

#[test]
fn recovery_of_a_datastore_restores_a_renamed_volume_and_not_the_one_with_its_old_name() {
    let catalog = [backup("db/n-1", "shop", |it| it.volume.id = volume_id(1))];
    let name = Cell::new(1).fleet.datastore(store_id(100)).unwrap().name.clone();
    assert_eq!(check(&catalog, &format!("datastore:{name}"), |_| {}), "data-1<db/n-1");
}

#[test]
fn newest_backups_from_different_instants_need_a_choice() {
    let with_peer = |path, peer: &str, instant| {
        backup(path, "shop", |it| {
            (it.origin.peers, it.origin.instant) = ([peer.to_owned()].into(), instant)
        })
    };
    let complete = [with_peer("db/n-1", "wal", Some(1)), with_peer("wal/n-1", "db", Some(1))];
    for later in [
        vec![with_peer("db/n-2", "wal", Some(2))],
        vec![with_peer("db/n-2", "wal", Some(2)), with_peer("wal/n-2", "db", None)],
        vec![plain("db/n-2", "shop")],
    ] {
        let catalog = [&complete[..], &later].concat();
        assert!(check(&catalog, "project:shop", |_| {}).contains("all have a backup n-1"));
        assert_eq!(
            check(&catalog, "project:shop", |it| it.backup = Some("n-1".into())),
            "db<db/n-1 wal<wal/n-1"
        );
        assert!(
            check(&catalog, "project:shop", |it| it.partial = true).starts_with("db<db/n-2 wal")
        );
        assert_eq!(check(&catalog, "db", |_| {}), "db<db/n-2");
    }
}

#[test]
fn unreadable_newest_backup_is_not_skipped_silently() {
    let catalog = [
        plain("db/n-1", "shop"),
        CatalogEntry { details: Err("n-2: no key".into()), ..plain("db/n-2", "shop") },
    ];
    assert!(check(&catalog, "db", |_| {}).starts_with("cannot read n-2: no key"));
    assert_eq!(check(&catalog, "db", |it| it.backup = Some("n-1".into())), "db<db/n-1");
}

#[test]
fn backups_of_another_endpoint_are_used_only_if_they_are_the_only_ones() {
    let foreign = |n: u8| CatalogEntry {
        endpoint: EndpointId::from_bytes([n; 16]),
        ..plain("db/n-2", "shop")
    };
    assert_eq!(check(&[foreign(71)], "db", |_| {}), "db<db/n-2");
    assert_eq!(check(&[foreign(71), plain("db/n-1", "shop")], "db", |_| {}), "db<db/n-1");
    assert!(check(&[foreign(71), foreign(72)], "db", |_| {}).contains("--source"));
}

#[test]
fn project_that_ran_from_two_directories_gets_the_data_of_the_last() {
    for (current, stale) in
        [("berth-files-1/n-1", "berth-files-2/n-1"), ("berth-files-2/n-1", "berth-files-1/n-1")]
    {
        let catalog = [
            plain(current, "shop=/shop/data"),
            backup(stale, "shop=/old/data", |it| it.origin.uses[0].checkout = Some("/old".into())),
        ];
        for to in ["/shop", "/old", "/new"] {
            assert_eq!(
                check(&catalog, "project:shop", |it| it.into = Some(to.into())),
                format!("{to}/data<{current}")
            );
        }
    }
}

#[test]
fn removed_file_disk_does_not_hide_newer_files() {
    let catalog = [
        plain("berth-files-1/n-1", "shop=/shop/data"),
        plain("berth-files/n-2", "shop=/shop/data"),
    ];
    assert_eq!(check(&catalog, "/shop", |_| {}), "/shop<berth-files/n-2");
}

#[test]
fn directory_is_restored_from_a_named_backup_without_an_origin() {
    let catalog = [backup("berth-files/n-1", "shop", |it| {
        it.origin = BackupOrigin { endpoint_name: "default".to_owned(), ..Default::default() }
    })];
    assert_eq!(
        check(&catalog, "/data", |it| it.backup = Some("berth-files/n-1".into())),
        "/data<berth-files/n-1"
    );
}

#[test]
fn backup_of_another_endpoint_does_not_stand_in_for_an_unreadable_one() {
    let catalog = [
        CatalogEntry { endpoint: EndpointId::from_bytes([71; 16]), ..plain("db/n-1", "shop") },
        CatalogEntry { details: Err("n-2: no key".into()), ..plain("db/n-2", "shop") },
    ];
    assert!(check(&catalog, "db", |it| it.partial = true).starts_with("cannot read n-2"));
}
