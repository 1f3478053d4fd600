mod changed_files;
mod crash;
mod foreign_start;
mod foreign_stop;
mod hang;
mod in_flight;
mod recover;
mod stuck;
