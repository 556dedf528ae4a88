//! Fetches all pages of a list.

use berth_client::view::ListView;
use berth_client::{ClientError, ListQuery};

/// Calls `page` until the list ends, and returns the items of all pages.
pub async fn all<T>(
    page: impl AsyncFn(ListQuery) -> Result<ListView<T>, ClientError>,
) -> Result<Vec<T>, ClientError> {
    all_of(ListQuery::default(), page).await
}

/// Like [`all`], but starts from `query`, which may contain filters.
pub async fn all_of<T>(
    mut query: ListQuery,
    page: impl AsyncFn(ListQuery) -> Result<ListView<T>, ClientError>,
) -> Result<Vec<T>, ClientError> {
    let mut items = Vec::new();
    loop {
        let list = page(query.clone()).await?;
        items.extend(list.items);
        match list.next {
            Some(next) => query.page = Some(next),
            None => return Ok(items),
        }
    }
}
