mod crash;
mod hang;
mod in_flight;
mod recover;
mod stuck;
