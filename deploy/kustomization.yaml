apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: dccache
resources: [kubernetes.yaml]
# A change of these files restarts the pods, one by one.
configMapGenerator:
  - {name: cache, files: [valkey.conf, start-server.sh]}
# Build the Dockerfile, push the image to your registry, and name it here.
images:
  - {name: dccache, newName: dccache, newTag: "1"}
