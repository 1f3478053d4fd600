mod callbacks;
mod jobs;
mod journal;
mod passes;
mod pause;
mod weaknesses;
