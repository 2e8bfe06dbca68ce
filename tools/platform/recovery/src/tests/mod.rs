//! The rules one by one, and together in the life of a simulated site.

mod life;
mod rules;
mod site;
