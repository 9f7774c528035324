apiVersion: v2
name: brickraft
description: ReadWriteMany storage, with brickraft's CSI driver and optionally its servers
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">= 1.25.0-0"
