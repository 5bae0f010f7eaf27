# Elasticsearch, Logstash, Kibana and Metricbeat, set up by configs.
x-source: deviantony/docker-elk docker-stack.yml, at 01ebced7
services:
  elasticsearch:
    x-stand-in: {listens: [9200, 9300]}
    environment: {ES_JAVA_OPTS: -Xmx256m -Xms256m}
    ports: ["9200:9200", "9300:9300"]
    configs: [{source: elastic, target: /usr/share/elasticsearch/config/elasticsearch.yml}]
    networks: [elk]
  logstash:
    x-stand-in: {listens: [5000, 9600], connects: ["elasticsearch:9200"]}
    environment: {LS_JAVA_OPTS: -Xmx256m -Xms256m}
    ports: ["5000:5000", "9600:9600"]
    configs:
      - {source: logstash, target: /usr/share/logstash/config/logstash.yml}
      - {source: pipeline, target: /usr/share/logstash/pipeline/logstash.conf}
    networks: [elk]
  kibana:
    x-stand-in: {listens: [5601], connects: ["elasticsearch:9200"]}
    ports: ["5601:5601"]
    configs: [{source: kibana, target: /usr/share/kibana/config/kibana.yml}]
    networks: [elk]
  metricbeat:
    x-stand-in: {connects: ["elasticsearch:9200"]}
    user: root
    configs: [{source: metricbeat, target: /usr/share/metricbeat/metricbeat.yml}]
    networks: [elk]
networks: {elk: {driver: overlay}}
configs:
  elastic: {file: text}
  logstash: {file: text}
  pipeline: {file: text}
  kibana: {file: text}
  metricbeat: {file: text}
