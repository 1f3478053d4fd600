mod early_end;
mod late_lock;
mod machine;
mod new_store;
mod rules;
mod unmanaged_primary;
mod votes;
