//! Walks the table of nouns.

use super::*;

fn parsed(line: &str) -> Result<String, String> {
    let words = ["berth"].into_iter().chain(line.split_whitespace());
    parse(words).map(|it| format!("{:?}", it.arguments)).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_same(one: &str, other: &str) {
    assert_eq!(parsed(one).unwrap(), parsed(other).unwrap(), "`{one}` and `{other}`");
}

#[test]
fn every_spelling_of_every_noun_has_list_show_and_delete_in_both_orders() {
    for noun in nouns::all() {
        for word in noun.spellings() {
            let name = noun.name;
            assert_same(&format!("{word} ls -o json"), &format!("{name} list -o json"));
            assert_same(&format!("{word} get 1 2"), &format!("get {word} 1 2"));
            assert_same(&format!("{word} describe 1 2"), &format!("describe {word} 1 2"));
            assert_same(&format!("{word} show 1"), &format!("{name} show 1"));
            let object = if name == "replica" { "11" } else { "11 12" };
            let object = if name.ends_with("network") { "11 12 --endpoint e" } else { object };
            let lines = [format!("delete {word}"), format!("{word} rm"), format!("{word} remove")];
            let expected = parsed(&format!("{name} delete {object}"));
            for line in lines {
                assert_eq!(parsed(&format!("{line} {object}")), expected, "{line}");
            }
            match noun.delete {
                Ok(command) => {
                    assert_eq!(expected.unwrap(), parsed(&format!("{command} {object}")).unwrap())
                }
                Err(reason) => {
                    assert!(reason.contains("`berth ") && expected.unwrap_err().contains(reason))
                }
            }
        }
    }
}

#[test]
fn no_spelling_names_two_nouns_or_another_command() {
    let defined = Arguments::command();
    for noun in nouns::all() {
        for word in noun.spellings() {
            assert_eq!(nouns::named(word).unwrap().kind, noun.kind, "{word}");
            assert!(word == noun.name || defined.find_subcommand(word).is_none(), "{word}");
        }
    }
}

#[test]
fn noun_first_command_means_the_command_that_implements_it() {
    for (one, other) in [
        ("host list -l gpu --cluster east", "get hosts -l gpu --cluster east"),
        ("--log-format json vm stop a b -t 3", "stop a b -t 3 --log-format json"),
        ("container --log-format json exec web ls -l", "--log-format json exec web ls -l"),
        ("config delete a", "secret delete --config a"),
        ("config create a file", "secret create a file --config"),
        ("reservation delete a", "release a"),
        ("datastore delete a", "datastore forget a"),
        ("delete --api host -o json rule a", "rule delete a --api host -o json"),
        ("delete endpoint a --force --volumes", "endpoint delete a --force --volumes"),
        ("delete vm -f host db", "container delete host db --force"),
    ] {
        assert_same(one, other);
    }
}

#[test]
fn delete_with_one_word_names_a_container_vm_even_if_it_is_a_kind() {
    for noun in nouns::all().flat_map(Noun::spellings) {
        assert_same(
            &format!("delete --force {noun} -o json"),
            &format!("container delete {noun} -f -o json"),
        );
    }
}

#[test]
fn first_of_several_words_after_delete_is_checked() {
    let first =
        |line: &str| parse(line.split(' ')).unwrap().first_word.map(|it| (it.word, it.is_kind));
    assert_eq!(first("berth delete volumes data"), Some(("volumes".to_owned(), true)));
    assert_eq!(first("berth delete volme data"), Some(("volme".to_owned(), false)));
    assert_eq!(first("berth delete -fo json endpoint shop"), Some(("endpoint".to_owned(), false)));
    assert_eq!([first("berth volume delete a b"), first("berth vm delete a b")], [None, None]);
}

#[test]
fn list_offers_only_the_filters_of_its_kind() {
    assert!(parsed("image list --host h1").unwrap_err().contains("unexpected argument '--host'"));
    assert!(parsed("image list --help").unwrap_err().contains("--endpoint"));
}
