//! Lists a bucket. `object_store` only sends the requests: it ignores `IsTruncated`, and one odd name fails its parser.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
};

use chrono::{DateTime, Utc};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use serde::Deserialize;

use super::{S3, transport::RawListing};
use crate::{StoredObject, name::is_archive_folder};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    is_truncated: bool,
    next_continuation_token: Option<String>,
    #[serde(default)]
    contents: Vec<Object>,
    #[serde(default)]
    common_prefixes: Vec<Folder>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
    size: u64,
    last_modified: DateTime<Utc>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Folder {
    prefix: String,
}

impl S3 {
    pub(super) fn list_folder(&self, folder: &str) -> io::Result<Vec<StoredObject>> {
        let root = if self.root.as_ref().is_empty() { String::new() } else { format!("{}/", self.root) };
        let mut objects = Vec::new();
        if folder.is_empty() {
            // The bucket may hold any number of other objects.
            for key in self.list_keys(&root, Some("/"))?.keys() {
                let folder = key.strip_prefix(&root).and_then(|name| name.strip_suffix('/'));
                if let Some(folder) = folder.filter(|folder| is_archive_folder(folder)) {
                    objects.extend(self.list_folder(folder)?);
                }
            }
            return Ok(objects);
        }
        for Object { key, size, last_modified } in
            self.list_keys(&format!("{root}{folder}/"), None)?.into_values().flatten()
        {
            objects.extend(key.strip_prefix(&root).map(|it| StoredObject::new(it.into(), size, last_modified.into())));
        }
        Ok(objects)
    }

    /// Returns the keys that start with `prefix`, each with its object unless it is a folder. The listing is complete
    /// only once the server has confirmed that no key follows the last one.
    fn list_keys(&self, prefix: &str, delimiter: Option<&'static str>) -> io::Result<BTreeMap<String, Option<Object>>> {
        let mut keys = BTreeMap::new();
        let mut tokens = BTreeSet::new();
        let first = PaginatedListOptions { delimiter: delimiter.map(Into::into), ..PaginatedListOptions::default() };
        let mut options = first.clone();
        loop {
            let page = self.page(prefix, options)?;
            let known = keys.len();
            keys.extend(page.contents.into_iter().map(|object| (object.key.clone(), Some(object))));
            keys.extend(page.common_prefixes.into_iter().map(|folder| (folder.prefix, None)));
            let token = page.next_continuation_token.filter(|token| !token.is_empty() && tokens.insert(token.clone()));
            options = first.clone();
            if token.is_some() {
                options.page_token = token;
            } else if keys.len() > known && self.has_sorted_listings {
                options.offset = keys.keys().next_back().cloned();
            } else if page.is_truncated {
                return Err(self.invalid_listing("it is truncated, and the server does not continue it"));
            } else {
                return Ok(keys);
            }
        }
    }

    fn page(&self, prefix: &str, mut options: PaginatedListOptions) -> io::Result<Page> {
        let listing = RawListing::default();
        options.extensions.insert(listing.clone());
        let bucket = self.bucket.clone();
        let prefix = Some(prefix.to_owned()).filter(|prefix| !prefix.is_empty());
        self.run(async move { bucket.list_paginated(prefix.as_deref(), options).await })?;
        let text = String::from_utf8_lossy(listing.0.get().map_or(&[], |body| &body[..]));
        quick_xml::de::from_str(&text).map_err(|error| self.invalid_listing(&super::reason(&error)))
    }

    fn invalid_listing(&self, why: &str) -> io::Error {
        let text = format!("{}: invalid listing: {why}; the server must support ListObjectsV2", self.place);
        io::Error::new(ErrorKind::InvalidData, text)
    }
}
