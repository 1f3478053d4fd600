mod fence;
mod rules;
