/* Most of an agent's resident memory is code, which Linux maps in pieces of 64 kB or more. So the code that an agent may never run is
   kept apart from the rest. The patterns are the beginnings of mangled names. One that matches nothing does no harm. */
SECTIONS {
  .text.optional : {
    /* The other programs, and backtraces. */
    *(.text._ZN11primacy_ctl* .text._ZN12primacy_demo* .text._ZN17primacy_auxiliary* .text._ZN7similar* .text._ZN??ratatui*
      .text._ZN9crossterm* .text._ZN13clap_complete* .text._ZN11clap_mangen* .text._ZN9aws_sigv4* .text._ZN9roxmltree*
      .text.*5gimli* .text.*9addr2line* .text.*14rustc_demangle* .text._ZN12clap_builder6output*)
    /* Rare features. */
    *(.text._ZN13primacy_agent5citus* .text._ZN13primacy_agent15config_commands* .text._ZN14primacy_config8generate*
      .text._ZN10primacy_ha5citus* .text._ZN16primacy_postgres5citus* .text._ZN16primacy_postgres6rewind*
      .text._ZN5pkcs5* .text._ZN3aes* .text._ZN10simple_dns*)
    /* TLS. */
    *(.text._ZN6rustls* .text._ZN*_?LT?rustls* .text._ZN6webpki* .text._ZN9aws_lc_rs*)
    /* One line for each store. */
    *(.text.*primacy_dcs??kubernetes*)
    *(.text.*primacy_dcs9zookeeper* .text.*primacy_dcs..zookeeper*)
    *(.text.*primacy_dcs6consul* .text.*primacy_dcs..consul*)
    *(.text.*primacy_dcs5etcd2* .text.*primacy_dcs..etcd2*)
    *(.text.*primacy_dcs5etcd3* .text.*primacy_dcs..etcd3*)
    *(.text._ZN12primacy_raft* .text._ZN8openraft* .text._ZN4redb*)
  }
} INSERT AFTER .text;
