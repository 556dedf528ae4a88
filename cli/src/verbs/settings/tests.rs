//! Tests of the reader of settings files.

use super::input::{FILE_MAX, Input};
use super::{Format, render};
use berth_client::view::ProblemView;
use serde_json::json;

const TEAM: &str = "kind: endpoint\nname: team\nquota:\n  container_vms: 5\n";
const TEAM_JSON: &str = "[\n\t{\n\t\t\"kind\": \"endpoint\",\n\t\t\"name\": \"team\",\n\
                         \t\t\"quota\": {\"container_vms\": 5}\n\t}\n]";

fn read(bytes: impl AsRef<[u8]>) -> Result<Input, String> {
    let mut input = Input::default();
    input.add("a.yaml", bytes.as_ref()).map_err(|error| error.to_string())?;
    Ok(input)
}

fn locate(text: &str, at: &str, reason: &str) -> String {
    let (at, detail) = (Some(at.to_owned()), format!("{at}: {reason}"));
    read(text).unwrap().locate(&ProblemView { at, detail, ..ProblemView::default() }).unwrap()
}

#[test]
fn line_endings_encodings_and_empty_documents_do_not_change_the_result() {
    let marked = format!("\u{feff}{}", TEAM.replace('\n', "\r\n"));
    let variants: [Vec<u8>; 9] = [
        TEAM.into(),
        TEAM.trim_end().into(),
        marked.clone().into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        format!("---\n# comment\n---\n{marked}---\n").into(),
        "- <<: {kind: endpoint, name: other}\n  name: team\n  quota: {container_vms: 5}".into(),
        TEAM_JSON.into(),
        format!("\u{feff}{TEAM_JSON}").into(),
    ];
    let expected = json!({"endpoints": [{"name": "team", "quota": {"container_vms": 5}}]});
    for bytes in variants {
        assert_eq!(read(&bytes).unwrap().body(), expected, "{}", String::from_utf8_lossy(&bytes));
    }
    for text in ["", "\u{feff}", "\r\n", "# comment", "---\n---\n", "[]"] {
        assert_eq!(read(text).unwrap().body(), json!({}), "{text:?}");
    }
}

#[test]
fn invalid_input_is_refused_with_file_and_line() {
    let cases: [(Vec<u8>, &str, &str); 7] = [
        (format!("{TEAM}{TEAM}").into(), "a.yaml:5: ", "`kind` is given twice"),
        (format!("{TEAM}---\n{TEAM}").into(), "a.yaml:7: ", "also defined at a.yaml:2"),
        ("name: x\nkind: policy".into(), "a.yaml:2: ", "a field of its cluster"),
        ("kind: rule\nname: a: b".into(), "a.yaml:2: ", "not allowed"),
        ("# comment\ntext".into(), "a.yaml:2: ", "expected an object"),
        (b"kind: rule\n# caf\xe9\n".to_vec(), "a.yaml:2: ", "UTF-8"),
        (vec![b' '; usize::try_from(FILE_MAX).unwrap() + 1], "a.yaml: ", "larger than 4 MiB"),
    ];
    for (bytes, place, reason) in cases {
        let error = read(bytes).err().unwrap();
        assert!(error.starts_with(place) && error.contains(reason), "{error}");
    }
}

#[test]
fn alias_expansion_and_nesting_are_bounded() {
    let mut bomb = format!("a0: &a0 {}\n", "x".repeat(10_000));
    for level in 1..20 {
        bomb += &format!("a{level}: &a{level} [{}]\n", format!("*a{}, ", level - 1).repeat(9));
    }
    assert!(read(bomb).err().unwrap().contains("expands to more than 8 MiB"));
    assert!(read("[".repeat(1000)).err().unwrap().contains("recursion limit"));
}

#[test]
fn api_problem_is_mapped_to_file_line_and_field() {
    let text = format!("kind: endpoint\nname: first\n---\n{TEAM}");
    let cases = [
        ("endpoints[1].quota.container_vms", "bad", "a.yaml:7: quota.container_vms: bad"),
        ("endpoints[1].quota.cpu_millis", "bad", "a.yaml:6: quota.cpu_millis: bad"),
        ("endpoints[1]", "unknown field `quota`", "a.yaml:6: quota: unknown field `quota`"),
        ("endpoints[1]", "bad", "a.yaml:4: bad"),
    ];
    for (at, reason, expected) in cases {
        assert_eq!(locate(&text, at, reason), expected);
    }
    assert_eq!(locate(TEAM_JSON, "endpoints[0].name", "bad"), "a.yaml:4: name: bad");
}

#[test]
fn directory_is_read_in_name_order_without_hidden_files_or_subdirectories() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("sub")).unwrap();
    for name in ["b.YML", "a.json", ".#c.yaml", "d.yaml~", "sub/e.yaml"] {
        let text = json!({"kind": "cluster", "name": name}).to_string();
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    let body = Input::read(&[directory.path().to_owned()]).unwrap().body();
    assert_eq!(body, json!({"clusters": [{"name": "a.json"}, {"name": "b.YML"}]}));
}

#[test]
fn exported_text_reads_back_unchanged() {
    let settings = json!({
        "endpoints": [{"name": "2024", "policy": {"port_ranges": ["80"], "registries": ["*"]}}],
        "rules": [{"name": "r", "labels": {"a": "true", "b": "x\n---\n"}, "rule": {"kind": "hosts"}}],
    });
    for format in [Format::Table, Format::Json] {
        assert_eq!(read(render(&settings, format).unwrap()).unwrap().body(), settings);
    }
}

#[test]
fn export_quotes_strings_that_yaml_1_1_reads_as_other_types() {
    for text in ["no", "On", "y", "22:22", "1:30.5", "0755", "1_000", "2027-01-01", "~", "=", "<<"]
    {
        let yaml = render(&json!({"rules": [{"name": text}]}), Format::Yaml).unwrap();
        assert_eq!(yaml.replace('\'', "\""), format!("kind: rule\nname: \"{text}\"\n"));
    }
}

#[test]
fn plain_scalars_follow_yaml_1_2() {
    let body = read("kind: rule\nname: no\n1: [on, 22:22, 0755, 1_000, 0x10, True, ~, 1.5]")
        .unwrap()
        .body();
    let values = json!(["on", "22:22", "0755", "1_000", 16, true, null, 1.5]);
    assert_eq!(body, json!({"rules": [{"name": "no", "1": values}]}));
}

#[test]
fn sizes_with_units_become_bytes_except_in_labels() {
    let text = "kind: rule\nmemory_bytes: 512Mi\nlabels: {a_bytes: 1k}\nmounts:\n- size_bytes: ";
    let expected = json!({"rules": [{
        "memory_bytes": 512 << 20, "labels": {"a_bytes": "1k"}, "mounts": [{"size_bytes": 1536}],
    }]});
    assert_eq!(read(format!("{text}1.5 KiB")).unwrap().body(), expected);
    let error = read(format!("{text}1,5G")).err().unwrap();
    assert!(error.starts_with("a.yaml:5: mounts[0].size_bytes: expected"), "{error}");
}
