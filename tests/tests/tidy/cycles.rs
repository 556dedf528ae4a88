//! In each API crate, the routes use the handlers, and the handlers use the request and error types.

use super::{code_lines, read, root, rust_files};
use regex_lite::Regex;
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn files_of_an_api_crate_have_no_import_cycle() {
    let import = Regex::new(r"\b(\w+(?:::\w+)*)::(?:\{([^;]*)\};|(\w+))").unwrap();
    for source in ["api/v1/src", "api/docker/src"].map(|it| root().join(it)) {
        let files = BTreeMap::from_iter(rust_files(&source).into_iter().map(|file| {
            let name = file.strip_prefix(&source).unwrap().with_extension("");
            let parts = name.iter().map(|it| it.to_string_lossy().into_owned());
            (Vec::from_iter(parts.filter(|it| it != "mod" && it != "lib")), read(&file))
        }));
        let mut uses = BTreeMap::new();
        for (module, text) in files.iter().filter(|(it, _)| **it != ["compat"]) {
            let text = String::from_iter(code_lines(text).flat_map(|(_, line)| [line, " "]));
            let mut used = BTreeSet::new();
            for found in import.captures_iter(&text) {
                for item in found
                    .get(2)
                    .or(found.get(3))
                    .unwrap()
                    .as_str()
                    .split(',')
                    .map(str::trim)
                    .filter(|it| !it.is_empty())
                {
                    let mut path = resolve(module, &format!("{}::{item}", &found[1]));
                    while !files.contains_key(&path) {
                        path.pop();
                    }
                    used.extend((path != *module).then_some(path));
                }
            }
            uses.insert(module.clone(), used);
        }
        assert!(uses.values().filter(|it| it.contains(&vec!["call".to_owned()])).count() > 30);
        while let Some(outside) = uses
            .keys()
            .find(|it| {
                uses[*it].iter().all(|used| !uses.contains_key(used))
                    || uses.values().all(|used| !used.contains(*it))
            })
            .cloned()
        {
            uses.remove(&outside);
        }
        assert!(uses.is_empty(), "{} has a cycle among {:?}", source.display(), uses.keys());
    }
}

fn resolve(module: &[String], path: &str) -> Vec<String> {
    let mut resolved = module.to_vec();
    for part in path.split("::") {
        match part {
            "crate" => resolved.clear(),
            "super" => drop(resolved.pop()),
            name => resolved.push(name.to_owned()),
        }
    }
    resolved
}
