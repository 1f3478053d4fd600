mod changed_files;
mod crash;
mod foreign_start;
mod hang;
mod in_flight;
mod recover;
mod stuck;
