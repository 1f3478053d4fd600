//! Tests of the configuration through its public interface.

mod effective;
mod environment;
mod fuzz;
mod generate;
mod global;
mod ignored;
mod parameters;
mod pitfalls;
mod sections;
mod settings;
mod validate;
mod yaml;
