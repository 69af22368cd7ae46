# The tutorial's way to the image `matrixkv`, and the image `matrixkv-sim`. All other commands are in the justfile.

# A folder has this name too.
.PHONY: docker docker-sim
docker:
	bash docker/build.sh

docker-sim:
	bash docker/build.sh sim
