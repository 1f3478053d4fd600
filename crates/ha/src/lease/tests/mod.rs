mod fence;
mod granted;
mod rules;
