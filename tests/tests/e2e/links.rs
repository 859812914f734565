//! Links that are far, lossy, narrow or behind NAT.

mod switch;
mod wan;
