//! Pagination of lists, in id or name order, with opaque tokens.
//!
//! An object that exists from the first page to the last appears on exactly one page, despite
//! concurrent changes. A token from another incarnation of the cell has expired (410). A truncated
//! or invented token is rejected. A list is not a snapshot: later pages show later states.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::parameter::LIMIT_MAX;
use super::revision::revision;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_model::view::ListView;
use berth_scheduler::Fleet;
use sha2::Digest as _;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

const LIMIT_DEFAULT: u64 = 100;
/// Length of a page token's header: cell id prefix, cell incarnation and checksum. In the token,
/// the header is followed by the id of the last object on the previous page.
const TOKEN_HEADER_LEN: usize = 8 + 4 + 4;

/// The pagination and filter parameters of a list request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Request path of the list, plus its sort order. Page tokens are bound to this path.
    path: String,
    /// Id of the last object on the previous page. This page starts after that object.
    after: Option<String>,
    limit: usize,
    labels: Vec<String>,
    search: Option<String>,
    by_name: bool,
}

impl Page {
    pub fn read(call: &Call, fleet: &Fleet) -> Result<Self, Problem> {
        let limit = call.number("limit").unwrap_or(LIMIT_DEFAULT).min(LIMIT_MAX);
        let limit = usize::try_from(limit).unwrap_or(1);
        let by_name = call.text("sort") == Some("name");
        // A page token is valid only for the sort order of the request that produced it, so add the
        // sort order to the path that the token's checksum covers.
        let path = match call.text("sort").filter(|sort| *sort != "id") {
            Some(sort) => format!("{}?sort={sort}", call.request.path()),
            None => call.request.path().to_owned(),
        };
        let search = call.text("search").map(str::to_owned);
        let after = call.text("page").map(|token| unseal(token, &path, fleet)).transpose()?;
        Ok(Self {
            path,
            after,
            limit,
            labels: call.all("label").map(str::to_owned).collect(),
            search,
            by_name,
        })
    }

    /// Reads the page parameters and runs `list` on the blocking thread pool. Use this for a list that
    /// may have to examine every host, container VM or volume.
    pub async fn in_background<V: Send + 'static>(
        call: &Call,
        fleet: &Arc<Fleet>,
        list: impl FnOnce(Page, &Fleet) -> ListView<V> + Send + 'static,
    ) -> Result<ListView<V>, Problem> {
        let (page, fleet) = (Page::read(call, fleet)?, Arc::clone(fleet));
        super::api::in_background(move || list(page, &fleet)).await
    }

    /// Returns the requested page of `objects`, which must be sorted by id.
    pub fn of<T, V>(
        &self,
        fleet: &Fleet,
        objects: impl Iterator<Item = T>,
        id: impl Fn(&T) -> String,
        labels: impl Fn(&T) -> &BTreeMap<String, String>,
        view: impl Fn(&T) -> V,
    ) -> ListView<V> {
        let after = self.after.as_deref();
        let rest = objects
            .filter(|object| after.is_none_or(|after| id(object).as_str() > after))
            .filter(|object| self.matches_labels(labels(object)));
        self.first_of(fleet, rest, &id, view)
    }

    /// Like [`Page::of`], for lists that have the parameters `search` and `sort`.
    pub fn of_named<T, V>(
        &self,
        fleet: &Fleet,
        objects: impl Iterator<Item = T>,
        id: impl Fn(&T) -> String,
        name: impl Fn(&T) -> &str,
        labels: impl Fn(&T) -> &BTreeMap<String, String>,
        view: impl Fn(&T) -> V,
    ) -> ListView<V> {
        let search = self.search.as_deref();
        let found = objects.filter(|object| search.is_none_or(|text| contains(name(object), text)));
        if !self.by_name {
            return self.of(fleet, found, id, labels, view);
        }
        let order = |object: &T, other_name: &str, other_id: &dyn Fn() -> String| {
            natural_order(name(object), other_name).then_with(|| id(object).cmp(&other_id()))
        };
        let after = self.after.as_deref().and_then(|key| key.rsplit_once(' '));
        // Keep only the first `limit + 1` objects in sort order, instead of sorting all objects.
        // Once `first` is full, one comparison with its last entry rejects most objects.
        let mut first: Vec<T> = Vec::new();
        for object in found.filter(|object| self.matches_labels(labels(object))) {
            let follows = |other: &T| order(&object, name(other), &|| id(other)).is_gt();
            let is_on_earlier_page =
                |(last, id): (&str, &str)| order(&object, last, &|| id.to_owned()).is_le();
            if first.get(self.limit).is_some_and(follows) || after.is_some_and(is_on_earlier_page) {
                continue;
            }
            let position = first.partition_point(follows);
            first.insert(position, object);
            first.truncate(self.limit + 1);
        }
        let key = |object: &T| format!("{} {}", name(object), id(object));
        self.first_of(fleet, first.into_iter(), key, view)
    }

    /// Like [`Page::of`], for objects ordered by number. `sort=newest` reverses the order.
    pub fn of_numbered<T, V>(
        call: &Call,
        fleet: &Fleet,
        mut objects: Vec<T>,
        number: impl Fn(&T) -> u64,
        labels: impl Fn(&T) -> &BTreeMap<String, String>,
        view: impl Fn(&T) -> V,
    ) -> Result<ListView<V>, Problem> {
        let is_reversed = call.text("sort") == Some("newest");
        let rank =
            |object: &T| if is_reversed { u64::MAX - number(object) } else { number(object) };
        objects.sort_by_key(rank);
        let id = |object: &T| format!("{:020}", rank(object));
        Ok(Page::read(call, fleet)?.of(fleet, objects.into_iter(), id, labels, view))
    }

    fn first_of<T, V>(
        &self,
        fleet: &Fleet,
        mut rest: impl Iterator<Item = T>,
        id: impl Fn(&T) -> String,
        view: impl Fn(&T) -> V,
    ) -> ListView<V> {
        let page_objects: Vec<T> = rest.by_ref().take(self.limit).collect();
        let next = match (page_objects.last(), rest.next()) {
            (Some(last), Some(_)) => Some(seal(&id(last), &self.path, fleet)),
            (Some(_) | None, _) => None,
        };
        ListView {
            cell: fleet.cell().map(|cell| cell.to_string()).unwrap_or_default(),
            revision: revision(fleet, fleet.index()),
            items: page_objects.iter().map(view).collect(),
            next,
        }
    }

    fn matches_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels.iter().all(|wanted| match wanted.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|found| found == value),
            None => labels.contains_key(wanted),
        })
    }
}

/// Returns true if `name` contains `text`, ignoring ASCII case.
fn contains(name: &str, text: &str) -> bool {
    let mut parts = name.as_bytes().windows(text.len().max(1));
    parts.any(|part| part.eq_ignore_ascii_case(text.as_bytes()))
}

/// Compares names in natural order: a longer run of digits sorts after a shorter run, so that `h2`
/// precedes `h10`.
pub fn natural_order(one: &str, other: &str) -> Ordering {
    let (one, other) = (one.as_bytes(), other.as_bytes());
    let common = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    let digits = |name: &[u8]| name[common..].iter().take_while(|it| it.is_ascii_digit()).count();
    let is_in_number = common > 0 && one[common - 1].is_ascii_digit();
    match (digits(one), digits(other)) {
        (0, _) | (_, 0) if !is_in_number => one.cmp(other),
        (a, b) => a.cmp(&b).then_with(|| one.cmp(other)),
    }
}

fn cell_stamp(fleet: &Fleet) -> [u8; 12] {
    let mut bytes = [0; 12];
    if let Some(cell) = fleet.cell() {
        bytes[..8].copy_from_slice(&cell.as_bytes()[..8]);
    }
    bytes[8..].copy_from_slice(&fleet.incarnation().0.to_be_bytes());
    bytes
}

/// Computes a page token's checksum. It covers the list's path, so a token of one list is invalid
/// for another.
fn checksum(cell_stamp: &[u8], path: &str, id: &[u8]) -> [u8; 4] {
    let digest = sha2::Sha256::new().chain_update(cell_stamp).chain_update(path).chain_update(id);
    let digest = digest.finalize();
    [digest[0], digest[1], digest[2], digest[3]]
}

pub(super) fn seal(id: &str, path: &str, fleet: &Fleet) -> String {
    let cell_stamp = cell_stamp(fleet);
    let mut bytes = cell_stamp.to_vec();
    bytes.extend_from_slice(&checksum(&cell_stamp, path, id.as_bytes()));
    bytes.extend_from_slice(id.as_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(super) fn unseal(token: &str, path: &str, fleet: &Fleet) -> Result<String, Problem> {
    let invalid_token = || {
        let detail = "page: not a page token of this list; start again without it";
        Problem::new(ProblemKind::UnknownToken, detail)
    };
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| invalid_token())?;
    if bytes.len() < TOKEN_HEADER_LEN {
        return Err(invalid_token());
    }
    let (cell_stamp, rest) = bytes.split_at(12);
    let (sum, id) = rest.split_at(4);
    if sum != checksum(cell_stamp, path, id) || cell_stamp[..8] != self::cell_stamp(fleet)[..8] {
        return Err(invalid_token());
    }
    if cell_stamp[8..] != self::cell_stamp(fleet)[8..] {
        return Err(Problem::new(
            ProblemKind::Gone,
            "page: the cell was restored after this token was issued; start again without it",
        ));
    }
    String::from_utf8(id.to_vec()).map_err(|_| invalid_token())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(page: &Page, ids: &[&str]) -> ListView<String> {
        let none = BTreeMap::new();
        page.of(
            &Fleet::default(),
            ids.iter(),
            |id| (**id).to_owned(),
            |_| &none,
            |id| (**id).to_owned(),
        )
    }

    #[test]
    fn next_page_resumes_after_last_id_despite_inserts() {
        let fleet = Fleet::default();
        let mut page = Page {
            path: "/v1/rules".to_owned(),
            after: None,
            limit: 2,
            labels: Vec::new(),
            search: None,
            by_name: false,
        };
        let first = list(&page, &["a", "b", "c"]);
        assert_eq!(first.items, ["a", "b"]);
        let next = first.next.unwrap();
        assert_eq!(unseal(&next, "/v1/hosts", &fleet).unwrap_err().kind, ProblemKind::UnknownToken);
        page.after = Some(unseal(&next, "/v1/rules", &fleet).unwrap());
        // Since the first page, `aa` was inserted before the page token's position and `bb` after
        // it.
        let second = list(&page, &["a", "aa", "b", "bb", "c"]);
        assert_eq!((second.items, second.next), (vec!["bb".to_owned(), "c".to_owned()], None));
    }

    #[test]
    fn forged_page_token_is_refused() {
        let fleet = Fleet::default();
        for token in ["", "x", "AAAAAAAAAAAAAAAAAAAAAAAA", "%%%"] {
            assert_eq!(
                unseal(token, "/v1/rules", &fleet).unwrap_err().kind,
                ProblemKind::UnknownToken,
                "{token}"
            );
        }
    }
}
