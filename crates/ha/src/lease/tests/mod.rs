mod fence;
mod granted;
mod outage;
mod rules;
mod short;
