/* Most of an agent's resident memory is code, which Linux maps in pieces of 64 kB or more. So the code that an agent may never run is
   kept apart from the rest. The patterns are the beginnings of mangled names: `_ZN…` for a crate or module, and `_ZN*_?LT?…` for
   its implementations of traits. A pattern that matches nothing does no harm. One that matches generic code may move code
   that every agent runs, because the compiler merges equal functions under one of their names. To find such code, record the
   page faults of an agent: `perf record -e page-faults -c 1`. */
SECTIONS {
  .text.optional : {
    /* Every agent runs a little of this. It comes first, so that no later pattern scatters it. */
    *(.text._R*5alloc7raw_vec* .text._R*4core3fmt* .text._R*copy_from_slice* .text._ZN17primacy_auxiliary7Program* .text._ZN6rustls6crypto*
      .text._ZN*_?LT?rustls..crypto* .text._ZN*_?LT?rustls..compress* .text._ZN6rustls6client7builder* .text._ZN6rustls4msgs5enums*
      .text._ZN9aws_lc_rs13try_fips_mode*)
    /* The other programs. */
    *(.text._ZN11primacy_ctl* .text._ZN*_?LT?primacy_ctl* .text._ZN12primacy_demo* .text._ZN7primacy4demo*
      .text._ZN17primacy_auxiliary* .text._ZN7similar* .text._ZN??ratatui* .text._ZN7kasuari* .text._ZN9crossterm*
      .text._ZN13clap_complete* .text._ZN11clap_mangen* .text._ZN9aws_sigv4* .text._ZN9roxmltree* .text._ZN12clap_builder6output*)
    /* The sorting of more than 20 elements. */
    *(.text._ZN4core5slice4sort*quicksort* .text._ZN4core5slice4sort6stable5drift4sort* .text._ZN4core5slice4sort*sort4_stable*
      .text._ZN4core5slice4sort*median3*)
    /* Rare features. */
    *(.text._ZN13primacy_agent5citus* .text._ZN13primacy_agent15config_commands* .text._ZN13primacy_agent7witness*
      .text._ZN14primacy_config8generate* .text._ZN10primacy_ha5citus* .text._ZN16primacy_postgres5citus*
      .text._ZN16primacy_postgres6rewind* .text._ZN16primacy_postgres11trial_start* .text._ZN5pkcs5* .text._ZN*_?LT?pkcs5*
      .text._ZN3aes* .text._ZN10simple_dns* .text._ZN*_?LT?simple_dns* .text._ZN11primacy_net3srv* .text._ZN6chrono*
      .text._ZN14primacy_config8validate* .text._ZN11primacy_dcs9migration* .text._ZN13primacy_agent3api10switchover*
      .text._ZN13primacy_agent3api7restart* .text._ZN4sha26sha512*)
    /* Backtraces. */
    *(.text._*5gimli* .text._*9addr2line* .text._*14rustc_demangle* .text._*11miniz_oxide*)
    /* TLS. */
    *(.text._ZN6rustls* .text._ZN*_?LT?rustls* .text._ZN6webpki* .text._ZN9aws_lc_rs*)
    /* One line for each store. */
    *(.text.*primacy_dcs??kubernetes*)
    *(.text.*primacy_dcs9zookeeper* .text.*primacy_dcs..zookeeper*)
    *(.text.*primacy_dcs6consul* .text.*primacy_dcs..consul*)
    *(.text.*primacy_dcs5etcd2* .text.*primacy_dcs..etcd2*)
    *(.text._ZN11primacy_dcs4etcd* .text.*primacy_dcs5etcd3* .text.*primacy_dcs..etcd3*)
    *(.text.*primacy_raft* .text.*openraft* .text.*redb*)
  }
} INSERT AFTER .text;
