//! Table tests of the major upgrade.
