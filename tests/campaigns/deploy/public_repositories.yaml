# Public repositories on GitHub, whose content belongs to their authors and is not copied here.
#
# They are consecutive results of a file index for docker-compose.prod.yml, and in the third sample
# for docker-compose.prod.yaml: each owner's first repository, if that file has `build:` and the
# tree has at most 100 MB. The first two samples have led to changes of the code.
#
# `options` and `env_files` follow each repository's own instructions. Without any, the example is
# copied to the env file that Compose reads, and the production file is used alone unless it is
# an override. `env_files` maps each file to its example.

first:
  Neutral-Fuels/nf_dispatch_planner:
    commit: 00d0ec3cc4c9252cb4cb74e3cf25338f98c88a12
    options: -f docker-compose.yml -f docker-compose.prod.yml --env-file .env.production
    env_files: {.env.production: .env.production.example}
  Neutron-0/Spine:
    commit: afb756463c48050bc0c0c4c9048338841594a232
    env_files: {.env: .env.example}
  Neuvida-Technologies-Private-Limited/yamak-backend:
    commit: 3ebd5a8a687c81aa2b3e7c37b890fcbfa65d9f13
    env_files: {.env: sample.env}
  Neve77/comandaflow-2.0:
    commit: 4186cb135b57c556c6fcd068ccd6330bde091ce6
  Nevern1y/vashmarketolog:
    commit: 536a5f55d256c0de30ac4415ab289ee3c2d27402
  Nevysha/neya-le-poti-robot:
    commit: c1d28d483f713aa18420bf775300c45d6f93e46a
    env_files: {.env: .env-sample}
  NewGameJay/veri-demo:
    commit: 1e687c39b2103a5d1f98f3ed6d0476da5405cd9f
    options: -f docker-compose.yml -f docker-compose.prod.yml
    env_files: {.env: .env.example}
  NewHubBoy/news-dashboard:
    commit: df2235466eeaf6918394d295d7ecf1eb1f6ed926
    options: -f docker-compose.prod.yml --env-file .env.production
    env_files: {.env.production: .env.production.example}
  NewLeonardooliv/keep-safe-api:
    commit: d742f4766ecd921cb4ec188ce2bcf68465e6b56f
    env_files: {.env: .env.example}
  NewMediaCaucus/nmc-website:
    commit: 72d6701b5b6f56d652c29538c798debec15574af
    env_files: {id.env: null}
  NewPineTech/agent-toolkit:
    commit: f10c2a9df80b46641fe25a0f2a59cc08d012b54c
    options: -f docker-compose.prod.yml --env-file .env.prod
    env_files: {.env.prod: .env.prod.example}
  NewTechStack/SSO_V1:
    commit: 139ec4adffe10998e5dcefa9f8c67b30fee381d0
    env_files: {.env: sample.env}
  NewalexOA/CINERENTAL:
    commit: 87b21dc74a78d6e937bed47b7ae33e87f7122991
    options: -f docker-compose.prod.yml --env-file .env.production
    env_files: {.env.production: .env.example}
  Newaznezif/medical-telegram-warehouse:
    commit: ef9d2e021909f8d1475c0824ae802b3b2785728b
    env_files: {.env: .env.example}
  Newbhjj2222/deployforge:
    commit: 96fea206edf5e8afa412f9f0e4eeeaa5843b8239
    env_files: {.env: .env.example}
  Newbie-pz/TimberOps:
    commit: 9c0ca0484947749cf18f6f3b41f79573b30a40d6
    env_files: {.env: .env.example}
  NewbieTed/Quip_Bot:
    commit: e1288890b1364104c1b4fe74b47a92e56b975935
    env_files: {.env: .env.prod.example}
  Newbress/BigBread:
    commit: 626e5021fc482af0f90d5bed78048721254f745b
    env_files: {.env: .env.production.example}
  NewestCoderJinx/Portfolio-monorepo:
    commit: b9109d5ebb04d4a46d58c94122cf262dd719b759
    env_files: {.env: .env.example}
  Newqida/upwind-backend:
    commit: de22201d27c48d60425b739ddf01f49f184d312d

second:
  NewroadTI/wealth-navigator:
    commit: dc5918f76a924d8bf17457cbb459f2ea043332de
  NewsBriefe/NewsBriefe_Backend:
    commit: 6491cb6a2fb08de3c713395ebe6f6b5725dbb62b
    env_files: {.env: null}
  Newslens-lk/Web-app:
    commit: 8c5ca780531b57b9567add87f11de4093a470de2
    env_files: {.env: .env.production.example}
  Newt-Louis/delivery_driver_management_system:
    commit: a04940577f5001cdeb87ad4fade7116c57205ee8
    env_files: {.env: .env.example}
  Newterios/educationalLMS:
    commit: 8aff6170a3b36d516c8ebdc44ab90b0df8e33546
    env_files: {.env: .env.example}
  Newton-Mitro/ccuss:
    commit: 0d2ec162a1f381c6f9c2646daa1c60727c1c7a73
    env_files: {.env: .env.docker.example}
  Nex-Developers/Molory-Backend:
    commit: 1d4dedbd6c3a55ce4a0543330a4e8e9c3740296a
    env_files: {.env: .env.dev}
  NexBridge-Corp/nexbridge-website:
    commit: ab46108f669c94927c27a4c58f364f6449f900cd
    env_files: {.env: .env.example}
  NexFabric/fitness-network-os:
    commit: 82ce5a0b3f81e14c666f7e9765baf7b882789981
    env_files: {.env: .env.production.example}
  NexGenCloud/hyperstack-llm-inference-toolkit:
    commit: 24cc5c152f0a43b40923e89fcb2bb0e9112317f7
    options: -f docker-compose.base.yml -f docker-compose.prod.yml
    env_files: {.env: .env.example}
  NexVolt-Solutions/Looks-Lab-Backend:
    commit: cf23994d32c77613be95fb199b977dfbb5434fe2
    env_files: {.env.production: null}
  Nexa-Code-Studio/eva-ecosystem:
    commit: 395c28c5a9f2301f0198f00fc14c2fbed39e58e0
    env_files: {.env: .env.example}
  Nexa-Inc25/xrpcoreflowalpha:
    commit: 8af73fbba1aeee53752f35f1c5a55e1df033db14
    env_files: {.env: null}
  Nexanx/games-app:
    commit: 0c512daeb924f252b5c45b14f98f4571158c9e8e
    options: -f docker-compose.prod.yml --env-file .env.production
    env_files: {.env.production: .env.production.example}
  Nexha-dev/StellarKraal-:
    commit: ca34ab344be7670b5a97fe5b23d50396321a675b
    env_files: {.env: .env.example}
  NexiosDigital/nexiosdigital-page:
    commit: a17c4fdc482cdacc4da0a876daa50b9ddc926718
  Nexlified/Recaller:
    commit: 3add7dc434920678ce64b7d2fd14afd9627673c6
    options: -f docker-compose.prod.yml --env-file .env.production
    env_files: {.env.production: .env.production.example}
  Nexora-Tech-Team/MONITORING-WEB-CBQAGLOBAL:
    commit: c9c0c0f299da742d16f3d0b76bcd3877a71cf56b
    env_files: {.env: .env.deploy.example}
  NexsisNelson/ChronicleOs:
    commit: 67a9a70774af1618af7306faf0b288a62ec95ceb
  NexsisSub/rescue_services_message_routing:
    commit: f1072a9b7c230c7f857d4639724ae60fe6eb9be8

third:
  0865marc/idealista_scrapper:
    commit: 60c7c39f7dc126a8a5690ea6fc27eb772104b10e
    options: -f docker-compose.prod.yaml
  09AriMathur/Roommate-Reviewer-CS3200:
    commit: 11dee7ee6c30947b16233cd6f5fd4757c4092a91
    options: -f docker-compose.prod.yaml
    env_files: {api/.env: api/.env.template}
  0Trunks0/CRUD-app:
    commit: c59321632a61651b60f1e7b987becba378a11519
    options: -f docker-compose.yaml -f docker-compose.prod.yaml
  0rang3max/electricity_meters:
    commit: 3f69fe9541530b206e70445d6a02ec107e85bf83
    options: -f docker-compose.prod.yaml
  0rdep/letzapp-challenge:
    commit: d3b3ace0dd1c5387fda9ca7cf5a236e1aaa09e3c
    options: -f docker-compose.prod.yaml
    env_files: {.env: .env.example}
  0rps/tssp:
    commit: ee934d8532dc45a7f2ba1007845f7bad951bdbb3
    options: -f docker-compose.prod.yaml
    env_files: {.env: null}
  0sokrat0/web:
    commit: 6c671b1b69d4d9378ca98a05bd92182791b115d7
    options: -f docker-compose.prod.yaml
  0xHardfork/raven:
    commit: 6f1234393e0b313a4775de5961b81eec5831d3bd
    options: -f docker-compose.prod.yaml
  0xaa55h/iwashere:
    commit: 2a8185a939549bb4e42a7a26791abeaba79f9d0f
    options: -f docker-compose.prod.yaml
  124274sashimi/Team-R-Production:
    commit: d1b5ffdbaf1eb5bb7e40606e12cb36c6a827a318
    options: -f docker-compose.prod.yaml
  13-Troy/brick-breaker:
    commit: b8914d44f06071e049063c745f0f12e9e7fb2567
    options: -f docker-compose.prod.yaml
  13maximegorov/devsync:
    commit: ac039a3878033e31dd32e1fe22a483b3ecaad6c7
    options: -f docker-compose.prod.yaml
    env_files: {.env.production: null}
  1Max08/eventhubfilrouge:
    commit: ae7bd005788860410f6aa7a8ae802ac175c1691c
    options: -f docker-compose.prod.yaml
    env_files: {.env: .env.example}
  1kxk/NestJs-Typeorm-Microservice:
    commit: 42dba5fa577604fe8d15dae7e009fb0f8fca5c06
    options: -f docker-compose.prod.yaml
    env_files: {.env.test: .env.example}
  1madatyou/stripe_task:
    commit: cea0bafb0c4650dd57431f7bce1c77cd12f2375a
    options: -f docker-compose.yaml -f docker-compose.prod.yaml
    env_files: {.env: .env.example}
  1mpossible-code/portfolio-maksym:
    commit: 44a4613af88bf6761307ab6767479cf0f4d1877c
    options: -f docker-compose.prod.yaml
    env_files: {.env: example.env}
  1shikawa/go-gin-webapi:
    commit: eafaab6399360d41d74711ba189c58848b183c0b
    options: -f docker-compose.prod.yaml
  2004shashwat17/dockerassignment1:
    commit: c36301f82da0cda27b1fbb535e83bcb6b28309ea
    options: -f docker-compose.prod.yaml
  2022-Winter-Bootcamp-Team-K/docker:
    commit: 5070d9bedfee290b8c01dd318c751401677a25da
    options: -f docker-compose.prod.yaml -f docker-compose.elk.yaml
  2025-spring-teamC/gohanMTG:
    commit: cdb4a7a1439c811c372c08922788334fd7b9af00
    options: -f docker-compose.prod.yaml
    env_files: {.env: null}
