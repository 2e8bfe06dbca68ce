//! The data of each view. It is the JSON of `/api/VIEW`, and all that the page of that view shows. Keys are only ever added.

pub(crate) mod events;
pub(crate) mod family;
pub(crate) mod images;
pub(crate) mod overview;
pub(crate) mod protection;
pub(crate) mod query;
pub(crate) mod summary;
pub(crate) mod topology;
