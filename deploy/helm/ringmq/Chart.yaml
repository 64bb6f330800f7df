apiVersion: v2
name: ringmq
description: A message broker with RocketMQ's model
type: application
version: 0.6.0
appVersion: "0.6.0"
