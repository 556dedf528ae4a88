//! Counts the comments and test names that paraphrase instead of using standard terms.
//!
//! The pattern finds only about half of such texts, so it does not replace review.

use regex_lite::Regex;

use super::{display_path, our_rust_files, read};

/// Number of comments and test names that may match `PARAPHRASE`, because they quote released names
/// or use a word in its technical sense. Never raise this number.
const ALLOWED_MATCHES: usize = 23;

const PARAPHRASE: &str = concat!(
    r"(?i)(^|[.:;,] )(what|who)\b|\b(those|one|first|each|all) (that|who)\b",
    r"|\b(tells?|told|said|nobody|wish\w*|lies?|so many)\b|^(its|of|the same)\b",
);

/// Returns each comment block and test name of a file, with its line number.
fn comments_and_test_names(source: &str) -> Vec<(usize, String)> {
    let mut texts: Vec<(usize, String)> = Vec::new();
    let (mut in_comment, mut in_test) = (false, false);
    for (line, number) in source.lines().map(str::trim).zip(1..) {
        let comment = line.strip_prefix("//").map(|it| it.trim_start_matches(['/', '!']).trim());
        match (comment, texts.last_mut()) {
            (Some(comment), Some((_, block))) if in_comment => *block += &format!(" {comment}"),
            (Some(comment), _) => texts.push((number, comment.to_owned())),
            (None, _) if line == "#[test]" || line.starts_with("#[") && line.contains("::test") => {
                in_test = true;
            }
            (None, _) => {
                if let Some((_, signature)) = line.split_once("fn ").filter(|_| in_test) {
                    texts.extend(signature.split('(').next().map(|name| (number, name.to_owned())));
                    in_test = false;
                } else if let Some((_, trailing)) = line.split_once(" // ") {
                    texts.push((number, trailing.to_owned()));
                }
            }
        }
        in_comment = comment.is_some();
    }
    texts
}

fn paraphrases(pattern: &Regex, source: &str) -> Vec<(usize, String)> {
    let mut texts = comments_and_test_names(source);
    texts.retain(|(_, text)| pattern.is_match(&text.replace('_', " ")));
    texts
}

#[test]
fn paraphrase_count_only_decreases_in_comments_and_test_names() {
    let pattern = Regex::new(PARAPHRASE).unwrap();
    let mut matches = Vec::new();
    for file in our_rust_files() {
        for (line, text) in paraphrases(&pattern, &read(&file)) {
            matches.push(format!("{}:{line}: {text}", display_path(&file)));
        }
    }
    assert!(
        matches.len() <= ALLOWED_MATCHES,
        "{} texts paraphrase, and {ALLOWED_MATCHES} are allowed. Reword the new ones as \
         CONTRIBUTING.md describes:\n{}",
        matches.len(),
        matches.join("\n")
    );
    assert_eq!(matches.len(), ALLOWED_MATCHES, "lower ALLOWED_MATCHES to the new count");
}

#[test]
fn paraphrases_are_found_in_comment_blocks_and_test_names() {
    let source = [
        "/// Returns the maximum number",
        "/// of retries.",
        "fn what_is_not_a_test() {}",
        "// Of these, so many.",
        concat!("let limit = 1; /", "/ What is left."),
        "#[tokio::test(start_paused = true)]",
        "async fn address_is_kept_from_those_who_wish_for_it() {}",
    ];
    let found = paraphrases(&Regex::new(PARAPHRASE).unwrap(), &source.join("\n"));
    assert_eq!(found.iter().map(|(line, _)| *line).collect::<Vec<_>>(), [4, 5, 7]);
}
