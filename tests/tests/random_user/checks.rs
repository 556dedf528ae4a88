//! Checks that the Docker API and `/v1` agree, and that nothing is left after cleanup.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_tests::cell::{Cell, files_below};
use berth_tests::{leftovers, wait};
use serde_json::{Value, json};

use super::TENANTS;
use super::user::User;

const TIMEOUT: Duration = Duration::from_secs(90);
const ID_DIGITS: usize = 64;
const NONE: Value = Value::Null;

/// Polls until the Docker API and `/v1` report the same objects. A difference can be transient,
/// because restarts, failovers and the steps of services happen between requests.
pub fn await_agreement(user: &mut User<'_>) {
    wait::until(TIMEOUT, "both APIs agree", || {
        compare_containers(user)?;
        let docker = user.docker("GET /services", NONE).ok()?;
        same(
            rows(array(&docker), |it| it["Spec"]["Name"].clone()),
            rows(&user.list("/services")?, |it| it["name"].clone()),
        )?;
        let docker = user.docker("GET /volumes", NONE).ok()?;
        same(
            rows(array(&docker["Volumes"]), |it| json!([it["Name"], it["Mountpoint"]])),
            rows(&existing(user, "/volumes")?, |it| json!([it["name"], it["place"]])),
        )?;
        let docker = user.docker("GET /images/json", NONE).ok()?;
        let tags = |tags: &Value| rows(array(tags), Value::clone);
        same(
            rows(array(&docker), |it| json!([it["Id"], tags(&it["RepoTags"])])),
            rows(&user.list("/images")?, |it| json!([it["id"], tags(&it["references"])])),
        )?;
        let counted = user.list("/endpoints")?.iter().map(|it| it["networks"].clone()).collect();
        same(vec![json!(own_networks(user)?.len())], counted)
    });
}

fn compare_containers(user: &User<'_>) -> Result<(), String> {
    let docker = user.docker("GET /containers/json?all=1", NONE).ok()?;
    let docker: Vec<Value> =
        array(&docker).iter().filter(|it| it["State"] != "removing").cloned().collect();
    let vms = existing(user, "/container-vms")?;
    let own = user.tenant.expect("a tenant").name;
    assert!(vms.iter().all(|vm| vm["endpoint"] == own), "{own} sees other tenants' VMs: {vms:?}");
    let listed = user.cli("get container-vms -o json")?;
    if let Some(vm) = vms.iter().find(|vm| !listed.contains(text(&vm["id"]))) {
        return Err(format!("the command line does not list {vm}"));
    }
    // Exclude file server VMs from the comparison, because the Docker API does not list them.
    let vms: Vec<Value> =
        vms.into_iter().filter(|vm| vm["labels"]["berth.file-server"].is_null()).collect();
    let of_docker = |it: &Value| {
        let (berth, is_running) =
            (&it["Berth"], it["State"] == "running" || it["State"] == "paused");
        let place =
            json!([berth["Datastore"], is_running.then(|| [&berth["Host"], &berth["Cluster"]])]);
        let name = text(&it["Names"][0]).trim_start_matches('/');
        json!([it["Id"], name, it["ImageID"], it["Labels"]["app"], berth["Memory"], place])
    };
    let of_v1 = |it: &Value| {
        let is_running = it["state"]["phase"] == "running";
        let place = json!([it["datastore"], is_running.then(|| [&it["host"], &it["cluster"]])]);
        json!([
            it["id"],
            it["name"],
            it["image"],
            it["labels"]["app"],
            it["demand"]["memory_bytes"],
            place
        ])
    };
    same(rows(&docker, of_docker), rows(&vms, of_v1))
}

/// Deletes all of the tenant's objects through the tenant's own APIs.
pub fn delete_everything(user: &mut User<'_>) {
    wait::until(TIMEOUT, "the tenant has deleted everything", || {
        let mut refusals = Vec::new();
        let mut delete = |response: super::user::Response| refusals.push(response.ok().err());
        // Services come first, because they replace their containers and own some of the rules.
        for path in ["/services", "/secrets", "/configs"] {
            for it in array(&user.docker(&format!("GET {path}"), NONE).ok()?) {
                delete(user.docker(&format!("DELETE {path}/{}", text(&it["ID"])), NONE));
            }
        }
        for path in ["/rules", "/placements"] {
            for it in user.list(path)? {
                delete(user.v1(&format!("DELETE {path}/{}", text(&it["id"])), NONE));
            }
        }
        for it in array(&user.docker("GET /containers/json?all=1", NONE).ok()?) {
            delete(user.docker(&format!("DELETE /containers/{}?force=1", text(&it["Id"])), NONE));
        }
        for it in array(&user.docker("GET /volumes", NONE).ok()?["Volumes"]) {
            delete(user.docker(&format!("DELETE /volumes/{}", text(&it["Name"])), NONE));
        }
        for name in own_networks(user)? {
            delete(user.docker(&format!("DELETE /networks/{name}"), NONE));
        }
        // Remove the images only after the container VMs are gone. Removing an image starts a
        // garbage collection, which would skip an image that a VM still uses.
        same(user.list("/container-vms")?, Vec::new())?;
        for it in array(&user.docker("GET /images/json", NONE).ok()?) {
            delete(user.docker(&format!("DELETE /images/{}?force=1", text(&it["Id"])), NONE));
        }
        if refusals.is_empty() { Ok(()) } else { Err(format!("{refusals:?}")) }
    });
}

pub fn await_nothing_left(operator: &User<'_>) {
    wait::until(TIMEOUT, "no objects or allocations remain", || {
        for path in ["/services", "/container-vms", "/placements", "/rules", "/volumes", "/images"]
        {
            same(operator.list(path)?, Vec::new())?;
        }
        let allocations = [
            ("/hosts", &["placed", "charged", "reserved_memory_bytes"][..]),
            ("/datastores", &["charged_bytes"]),
            ("/endpoints", &["usage", "networks", "image_bytes"]),
        ];
        for (path, fields) in allocations {
            let items = operator.list(path)?;
            if let Some(item) =
                items.iter().find(|it| !fields.iter().all(|name| is_zero(&it[name])))
            {
                return Err(item.to_string());
            }
        }
        Ok(())
    });
}

pub fn await_no_files(cell: &Cell) {
    leftovers::await_none(cell);
    let description = cell.description();
    wait::until(TIMEOUT, "no images or run directories remain", || {
        let stores =
            array(&description["datastores"]).iter().map(|it| Path::new(text(&it["path"])));
        let runs = array(&description["hosts"]).iter().map(|it| Path::new(text(&it["run"])));
        // Ignore images that are marked `unneeded`, because the garbage collector keeps them for
        // another hour.
        let is_unmarked = |file: &PathBuf| !file.with_file_name("unneeded").exists();
        let images = stores.flat_map(|path| files_below(&path.join("images"))).filter(is_unmarked);
        let entries = runs.flat_map(|run| run.read_dir().expect("a run directory").flatten());
        let of_vms = entries.filter(|it| it.file_name().len() == ID_DIGITS).map(|it| it.path());
        let left: Vec<_> = images.chain(of_vms).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

pub fn delete_endpoints(operator: &User<'_>) {
    for tenant in TENANTS {
        operator.cli(&format!("endpoint delete {tenant}")).expect("an empty endpoint is deleted");
    }
}

/// Scans the logs for panics. `berth up` restarts a panicked process, so nothing else would reveal
/// a panic.
pub fn assert_no_panic(cell: &Cell) {
    for log in files_below(&cell.state.path().join("log")) {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        assert_eq!(text.lines().find(|line| line.contains("panicked")), None, "{}", log.display());
    }
}

/// Lists the objects at `path` that are not being removed.
fn existing(user: &User<'_>, path: &str) -> Result<Vec<Value>, String> {
    let mut items = user.list(path)?;
    items.retain(|it| it["state"] != "removing" && it["state"]["phase"] != "removing");
    Ok(items)
}

fn own_networks(user: &User<'_>) -> Result<Vec<String>, String> {
    let all = user.docker("GET /networks", NONE).ok()?;
    let names = array(&all).iter().map(|it| text(&it["Name"]));
    Ok(names.filter(|name| !["bridge", "host", "none"].contains(name)).map(str::to_owned).collect())
}

fn is_zero(value: &Value) -> bool {
    value.as_object().map_or(*value == 0, |fields| fields.values().all(is_zero))
}

fn rows(items: &[Value], row: impl Fn(&Value) -> Value) -> Vec<Value> {
    let mut rows: Vec<Value> = items.iter().map(row).collect();
    rows.sort_by_key(Value::to_string);
    rows
}

fn same(one: Vec<Value>, other: Vec<Value>) -> Result<(), String> {
    if one == other {
        Ok(())
    } else {
        Err(format!("\n{}\n{}", Value::from(one), Value::from(other)))
    }
}

fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}
