mod machine;
mod rules;
