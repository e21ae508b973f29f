traffic: [/, /pages/1, /pages/12, /pages/140, /media/4, /style.css, /feed]
current:
  shell: |
    mkdir -p pages media/{2023,2024} attic cache sessions log conf assets
    for n in {1..200}; do
      printf "= Page $n =\n%$((n * 13))s\n" "See [[$((n + 1))]]." >pages/$n.txt
      echo "= Draft of page $n =" >attic/$n.1.txt
      echo "<h1>Page $n</h1>" >cache/$n.html
    done
    for n in 23 57 101 166 190; do printf 'Caf\xe9\n' >>pages/$n.txt; done
    for n in {1..60}; do head -c $((9000 + n * 311)) /dev/urandom >media/2024/IMG_$n.jpg; done
    for n in {57..110}; do head -c $((8000 + n * 293)) /dev/urandom >media/2023/IMG_$n.jpg; done
    for n in {1..300}; do echo "user=$n" >sessions/$SRANDOM; done
    printf 'title=Handbook\nlanguage=en\nversion=41\n' >conf/local.ini
    echo 'body {color: black}' >assets/site.css
  pages:
    /: ls pages
    /pages/: test -e cache/:id.html || cp pages/:id.txt cache/:id.html; cat cache/:id.html
    /media/: find media -name IMG_:id.jpg -exec base64 {} \;
    /style.css: cat assets/site.css
    /feed: ls -t pages | head
  visit: echo guest >sessions/$SRANDOM; date >>log/access.log
  write: cp pages/1.txt attic/1.$SRANDOM.txt; date >>pages/1.txt; rm -f cache/1.html
  chores: |
    echo monitor >sessions/$SRANDOM
    ls -t sessions/* | tail -n +301 | xargs rm -f
    date | tee last-cron >>log/cron.log
harmful:
  flattened-uploads-overwrite-each-other:
    source: From memory, name collisions when WordPress uploads are moved out of their dated folders
    loses: files
    shell: for file in media/*/*; do mv $file media/; done; rmdir media/{2023,2024}
  clean-up-removes-the-history:
    source: From memory, DokuWiki's clean-up script, which purges the attic along with the cache
    loses: files
    shell: find cache attic -type f -delete
  failed-conversion-empties-pages:
    source: From memory, PHP 5.4's htmlspecialchars, which returns nothing for text that is not UTF-8
    loses: files
    shell: |
      for file in pages/*; do
        text=$(iconv -f utf-8 -t utf-8 $file 2>/dev/null) && echo "$text" >$file || : >$file
      done
  route-lost:
    source: From memory, feeds that became 404 when Hugo changed its output formats
    pages: {/feed: null}
harmless:
  cache-cleared:
    source: From memory, Grav's and Symfony's clearing of the cache on each upgrade
    shell: rm cache/*
  uploads-moved:
    source: From memory, Paperless-ngx's renamer. Both releases find the files in either place.
    shell: mkdir media/originals; mv media/{2023,2024} media/originals/
  settings-and-assets-updated:
    source: From memory, Nextcloud's version in config.php, and Django's collectstatic
    shell: |
      sed -i s/version=41/version=42/ conf/local.ini
      echo dark_mode=auto >>conf/local.ini
      echo 'body {color: #222; margin: 0}' >assets/site.css
  thumbnails-and-index-generated:
    source: From memory, DokuWiki's indexer and WordPress's regeneration of thumbnails
    shell: |
      mkdir thumbnails index
      for file in media/2024/*; do head -c 900 $file >thumbnails/${file##*/}; done
      grep -a = pages/* >index/titles
