mod fence;
mod granted;
mod rules;
mod short;
